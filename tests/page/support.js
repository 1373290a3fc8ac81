'use strict'
// Starts agents, and opens their pages in Chromium.

const assert = require('node:assert/strict')
const { execFileSync, spawn } = require('node:child_process')
const { once } = require('node:events')
const { mkdtempSync, rmSync } = require('node:fs')
const { connect } = require('node:net')
const { tmpdir } = require('node:os')
const { join } = require('node:path')
const { createInterface } = require('node:readline')
const { after, before } = require('node:test')
const puppeteer = require('puppeteer-core')

const GRAPEVINE = process.env.GRAPEVINE ?? 'grapevine'
const ANY = '127.0.0.1:0'

/** @typedef {import('node:test').TestContext} TestContext */

function launchBrowser() {
  const executablePath = execFileSync('sh', ['-c', 'command -v chromium'], { encoding: 'utf8' }).trim()
  // No name resolves, so that the browser can only reach the agents.
  const args = ['--no-sandbox', '--disable-gpu', '--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1']
  return puppeteer.launch({ executablePath, args, pipe: true })
}

/**
 * Returns a directory that lasts until the test ends.
 * @param {TestContext} t
 */
function directory(t) {
  const path = mkdtempSync(join(tmpdir(), 'page-'))
  t.after(() => rmSync(path, { recursive: true, force: true, maxRetries: 5 }))
  return path
}

/**
 * Starts an agent that is killed when the test ends.
 * @param {TestContext} t
 * @param {Record<string, string | string[]>} options
 */
async function startAgent(t, options = {}) {
  /** @param {NodeJS.Signals} signal */
  const end = async (signal) => {
    if (child.kill(signal)) await once(child, 'exit')
  }
  const kill = () => end('SIGKILL')
  const stop = () => end('SIGTERM')
  t.after(kill)
  const control = join(directory(t), 'control')
  const all = { bind: ANY, http: ANY, interval: '200ms', control, ...options }
  const args = Object.entries(all).flatMap(([name, values]) => [values].flat().flatMap((it) => [`--${name}`, it]))
  const child = spawn(GRAPEVINE, ['agent', '--json', ...args], { stdio: ['ignore', 'pipe', 'pipe'] })
  let log = ''
  child.stderr.on('data', (text) => (log += text))
  const started = await new Promise((resolve, reject) => {
    createInterface(child.stdout).once('line', (line) => resolve(JSON.parse(line)))
    child.once('close', () => reject(new Error(`the agent has ended: ${log}`)))
  })
  /**
   * @param {string[]} command
   * @param {string} [input]
   */
  const run = (command, input) =>
    execFileSync(GRAPEVINE, [...command, '--control', control], { input, encoding: 'utf8', stdio: 'pipe' })
  /** @param {object} fields */
  const request = async (fields) => {
    const socket = connect(control)
    socket.write(`${JSON.stringify({ id: 1, ...fields })}\n`)
    const [line] = await once(createInterface(socket), 'line')
    socket.destroy()
    if (!JSON.parse(line).ok) throw new Error(line)
  }
  /**
   * Offers actions that answer after `delay` milliseconds, except for the first `prompt` calls. With
   * `error`, the first `errors` calls fail.
   * @param {string[]} patterns
   * @param {{delay?: number, prompt?: number, error?: object, errors?: number, fallback?: boolean}} how
   */
  const serve = async (patterns, { delay = 0, prompt = 0, error, errors = Infinity, fallback } = {}) => {
    const socket = connect(control)
    /** @param {object} fields */
    const send = (fields) => socket.write(`${JSON.stringify(fields)}\n`)
    for (const pattern of patterns) send({ do: 'serve', id: pattern, pattern, fallback })
    await new Promise((resolve, reject) => {
      const unconfirmed = new Set(patterns)
      // Once the actions are offered, an error only means that the test has killed the agent.
      createInterface(socket).on('error', reject).on('line', (line) => {
        const { event, call, id, error: refusal } = JSON.parse(line)
        if (event === 'call') setTimeout(send, prompt-- > 0 ? 0 : delay, { do: 'reply', call, error: errors-- > 0 ? error : undefined }).unref()
        if (refusal) reject(new Error(line))
        if (unconfirmed.delete(id) && !unconfirmed.size) resolve(undefined)
      })
      socket.on('error', reject)
    })
  }
  run(['wait-joined'])
  return { peer: started.peer, http: started.http, child, kill, stop, run, request, serve }
}

/**
 * Starts an agent that other members can call.
 * @param {TestContext} t
 * @param {string} name
 * @param {{peer: string}} seed
 */
const startProvider = (t, name, seed) => startAgent(t, { name, seed: seed.peer, listen: ANY })

/**
 * Returns the selector of an action's row.
 * @param {string} pattern
 */
const row = (pattern) => `#actions [data-id=${JSON.stringify(pattern)}]`

/**
 * Returns a tab with functions that wait for its content.
 * @param {TestContext} t
 * @param {import('puppeteer-core').Browser} browser
 */
async function openTab(t, browser) {
  const page = await browser.newPage()
  t.after(() => page.close())
  /**
   * Waits until the visible text of the first element with this selector matches.
   * @param {string} selector
   * @param {RegExp} pattern
   * @returns {Promise<string>}
   */
  const shows = async (selector, pattern) => {
    const read = `document.querySelector(${JSON.stringify(selector)})?.innerText`
    try {
      const found = `(text => ${pattern}.test(text) && text)(${read})`
      return await (await page.waitForFunction(found, { polling: 50 })).jsonValue()
    } catch (cause) {
      throw new Error(`${selector} doesn't match ${pattern}: ${await page.evaluate(read)}`, { cause })
    }
  }
  /** @param {string} selector */
  const click = async (selector) => (await page.waitForSelector(selector)).click()
  /**
   * Replaces the text of a field, as pasting does.
   * @param {string} selector
   * @param {string} text
   */
  const enter = async (selector, text) => {
    await page.$eval(selector, (field) => field.select())
    await page.focus(selector)
    await page.keyboard.sendCharacter(text)
  }
  /** @param {string} name */
  const picture = async (name, fullPage = false) => {
    const { SCREENSHOTS } = process.env
    if (SCREENSHOTS) await page.screenshot({ path: join(SCREENSHOTS, `page-${name}.png`), fullPage })
  }
  /**
   * Checks that the page fits a phone's width, and takes a picture of that.
   * @param {string} name
   */
  const onPhone = async (name) => {
    await page.setViewport({ width: 375, height: 700 })
    await picture(`phone-${name}`, true)
    assert.equal(await page.evaluate('document.documentElement.scrollWidth'), 375)
  }
  return { page, shows, click, enter, picture, onPhone }
}

/** Runs a browser for the tests of a suite, and returns functions that open tabs in it. */
function useBrowser() {
  /** @type {import('puppeteer-core').Browser} */
  let browser
  before(async () => (browser = await launchBrowser()))
  after(() => browser.close())
  /** @param {TestContext} t */
  const newTab = (t) => openTab(t, browser)
  /**
   * @param {TestContext} t
   * @param {{http: string}} agent
   */
  async function open(t, agent, rest = '') {
    const tab = await newTab(t)
    await tab.page.goto(`http://${agent.http}/${rest}`)
    await tab.shows('#self', /sees it/)
    return tab
  }
  return { newTab, open }
}

module.exports = { directory, row, startAgent, startProvider, useBrowser }
