'use strict'
// Keeps this package's pipes and sockets off the descriptors of the standard streams.

const { closeSync, openSync } = require('node:fs')

const STANDARD_ERROR = 2

/**
 * Opens /dev/null in place of each standard stream that the application has closed. Call it before
 * opening a pipe or a socket, which would otherwise receive whatever the application prints.
 *
 * @returns {void}
 */
function reserveStandardStreams() {
  try {
    for (;;) {
      const descriptor = openSync('/dev/null', 'r+')
      if (descriptor > STANDARD_ERROR) return closeSync(descriptor)
    }
  } catch {
    // If no descriptor is free, the caller's own attempt reports that.
  }
}

module.exports = { reserveStandardStreams }
