'use strict'
// Passes the logs of spawned agents on to standard error.
//
// This avoids `process.stderr.write`. With a slow reader, that buffers without limit, keeps the
// process from ending, and loses its buffer in `process.exit`. Without a reader, it is fatal.

const { spawn } = require('node:child_process')
const { writeSync } = require('node:fs')
const { Writable } = require('node:stream')

// Beyond this, the oldest lines are dropped, because a warning about lost data comes last.
const MAX_UNWRITTEN_BYTES = 64 << 10
const DROPPED = Buffer.from('\ndropped log messages, because standard error was not read\n')
const RETRY_MS = 20
// How long an exiting process waits for a slow reader.
const FLUSH_MS = 1000

/** The logs of the agents that are still running. */
const logs = new Set()
let unwritten = Buffer.alloc(0)
let retryTimer

process.on('exit', () => {
  const end = performance.now() + FLUSH_MS
  while (!tryWrite() && performance.now() < end) {
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, RETRY_MS)
  }
  for (const log of logs) handOver(log)
})

/** Copies an agent's standard error to ours, even after this process has exited. */
function forwardLog(log) {
  logs.add(log)
  log.on('close', () => logs.delete(log))
  log.on('data', write)
}

function write(chunk) {
  // Worker threads have no descriptor, and some process managers replace the method.
  const { stderr } = process
  const isRedirected = stderr.fd !== 2 || stderr.write !== Writable.prototype.write
  if (isRedirected) return stderr.write(chunk)
  unwritten = Buffer.concat([unwritten, chunk])
  writeSoon()
  if (unwritten.length <= MAX_UNWRITTEN_BYTES) return
  const latest = unwritten.subarray(-MAX_UNWRITTEN_BYTES)
  unwritten = Buffer.concat([DROPPED, latest.subarray(latest.indexOf('\n') + 1)])
}

function writeSoon() {
  clearTimeout(retryTimer)
  // The application may be in the middle of a line.
  const isBusy = process.stderr.writableLength > 0
  if (isBusy || !tryWrite()) retryTimer = setTimeout(writeSoon, RETRY_MS).unref()
}

/** Returns false if something is left for later. Node.js makes pipes and sockets nonblocking. */
function tryWrite() {
  try {
    while (unwritten.length > 0) unwritten = unwritten.subarray(writeSync(2, unwritten))
  } catch (error) {
    if (error.code === 'EAGAIN') return false
    unwritten = Buffer.alloc(0)
  }
  return true
}

/** An agent only finds out during its leave that it has lost writes, and by then we are gone. */
function handOver(log) {
  try {
    // As one of a child's standard streams, our standard error would become blocking for us too.
    const stdio = [log, 'ignore', 'ignore', 2]
    spawn('/bin/sh', ['-c', 'exec cat >&3'], { stdio }).on('error', () => {})
  } catch {
    // This must not change the application's exit status.
  }
}

module.exports = { forwardLog }
