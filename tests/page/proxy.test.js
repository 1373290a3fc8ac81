'use strict'
// Opens the agent's web page through nginx, with TLS and a token. `.ci/page` runs this.

const assert = require('node:assert/strict')
const { execFileSync, spawn } = require('node:child_process')
const { once } = require('node:events')
const { existsSync, writeFileSync } = require('node:fs')
const { connect, createServer } = require('node:net')
const { join } = require('node:path')
const { pipeline } = require('node:stream')
const { describe, test } = require('node:test')
const { setTimeout: sleep } = require('node:timers/promises')
const { directory, startAgent, useBrowser } = require('./support')

const TOKEN = 'a-token-of-some-length'

/**
 * Starts nginx in front of an agent, and returns the page's URL.
 * @param {import('node:test').TestContext} t
 * @param {{http: string}} agent
 */
async function startProxy(t, agent) {
  const cwd = directory(t)
  const socket = join(cwd, 'socket')
  const request = 'req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=127.0.0.1 -keyout key -out cert'
  execFileSync('openssl', request.split(' '), { cwd, stdio: 'pipe' })
  const temporary = ['client_body', 'proxy', 'fastcgi', 'uwsgi', 'scgi'].map((name) => `${name}_temp_path .;`)
  // A user namespace has no user but root. Without root, nginx ignores that line.
  writeFileSync(join(cwd, 'nginx.conf'), `
    daemon off; master_process off; user root; pid pid;
    events {}
    http {
      access_log off; ${temporary.join(' ')}
      server {
        listen unix:${socket} ssl;
        ssl_certificate cert; ssl_certificate_key key;
        location /grapevine/ { proxy_pass http://${agent.http}/; }
      }
    }`)
  const env = { PATH: `${process.env.PATH}:/usr/sbin` }
  const nginx = spawn('nginx', ['-p', cwd, '-c', 'nginx.conf', '-e', 'stderr'], { env, stdio: ['ignore', 'ignore', 'inherit'] })
  t.after(() => nginx.kill('SIGKILL'))
  await once(nginx, 'spawn')
  while (!existsSync(join(cwd, 'pid'))) {
    assert.equal(nginx.exitCode, null, 'nginx has ended')
    await sleep(20, undefined, { signal: t.signal })
  }

  // nginx can't listen on an assigned port, so this passes the encrypted bytes on.
  const front = createServer((client) => pipeline(client, connect(socket), client, () => {}))
  t.after(() => void front.close())
  await once(front.listen(0, '127.0.0.1'), 'listening')
  return `https://127.0.0.1:${front.address().port}/grapevine/`
}

describe('the web page behind nginx', () => {
  const { newTab } = useBrowser()

  test('asks for the token, and then works over TLS under a path', async (t) => {
    const file = join(directory(t), 'token')
    writeFileSync(file, TOKEN, { mode: 0o600 })
    const agent = await startAgent(t, { name: 'a', 'http-token-file': file })
    const url = await startProxy(t, agent)
    const { page, shows, click } = await newTab(t)
    // The certificate is self-signed.
    await (await page.createCDPSession()).send('Security.setIgnoreCertificateErrors', { ignore: true })

    await page.authenticate({ username: 'any', password: 'not-the-right-token' })
    assert.equal((await page.goto(url)).status(), 401)
    await page.authenticate({ username: 'any', password: TOKEN })
    const response = await page.goto(url)
    assert.match(response.headers().server, /nginx/)
    assert.match(response.securityDetails().protocol(), /TLS/)
    await shows('#self', /as a sees it/)
    agent.run(['shared', 'set', 'flag', 'true'])
    await click('#shared-keys a')
    await shows('#history-changes', /set by a/)
    assert.equal(page.url(), `${url}?history=flag`)
  })
})
