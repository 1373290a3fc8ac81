'use strict'
// A value that is empty by accident never selects something broader.

const assert = require('node:assert/strict')
const { test } = require('node:test')
const table = require('../../../tests/front_ends.json')
const { attach, start } = require('./support')

test('empty settings are refused', async (t) => {
  const blank = table.settings.filter(({ error }) => /empty|blank/.test(error))
  for (const { name, text, value = text } of [...blank, ...table.empty_lists]) {
    const refusal = { code: 'config', message: RegExp(name.replace('_', '[_-]')) }
    await assert.rejects(start(t, { listen: '127.0.0.1:0', [name]: value }), refusal, name)
  }
})

test('a blank control socket is not the default one', async (t) => {
  for (const control of ['', ' ']) {
    const refusal = { code: 'config', message: /control is empty/ }
    await assert.rejects(attach(t, { control, required: false }), refusal)
    await assert.rejects(start(t, { control }), refusal)
  }
})

test('the catch-all is written with braces', async (t) => {
  const node = await start(t)
  await node.serve('{}', () => ['any'])
  await assert.rejects(node.serve('', Array), /blank/)
  for (const method of ['act', 'actAll', 'tellAll', 'waitFor', 'withdraw', 'retire'])
    await assert.rejects(node[method](''), /blank/, method)
  assert.deepEqual(await node.act('{}'), ['any'])
})
