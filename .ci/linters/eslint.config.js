'use strict'

const js = require('@eslint/js')
const globals = require('globals')
const typescript = require('typescript-eslint')

const PAGE = 'crates/cli/src/http/page/**'

module.exports = [
  js.configs.recommended,
  // The second pattern selects scripts without an extension.
  { files: ['**/*.js', '**/!(*.*)'], languageOptions: { sourceType: 'commonjs' } },
  { ignores: [PAGE], languageOptions: { globals: globals.node } },
  { files: [PAGE], languageOptions: { globals: globals.browser } },
  {
    linterOptions: { reportUnusedDisableDirectives: 'error' },
    rules: {
      eqeqeq: ['error', 'always', { null: 'ignore' }],
      'no-unused-vars': ['error', { argsIgnorePattern: '^_', ignoreRestSiblings: true }],
      'no-var': 'error',
      'prefer-const': ['error', { destructuring: 'all' }],
    },
  },
  ...typescript.configs.recommended.map((config) => ({ ...config, files: ['**/*.{ts,cts,mts}'] })),
]
