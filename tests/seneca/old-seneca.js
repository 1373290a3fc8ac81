'use strict'
// Load this before Seneca 0.9 or 3.27. They and their dependencies `eraro` and `norma` call
// `util.isError`, which Node.js has removed.

Object.assign(require('node:util'), { isError: Error.isError })
