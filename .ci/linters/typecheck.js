'use strict'
// Checks the given files like `tsc --checkJs --strict`. Unlike `tsc`, it doesn't report errors in
// the files that they import, and it accepts scripts without an extension.

const { extname, join, resolve } = require('node:path')
const ts = require('typescript')

/** @type {ts.CompilerOptions} */
const OPTIONS = {
  allowJs: true,
  checkJs: true,
  strict: true,
  noEmit: true,
  module: ts.ModuleKind.NodeNext,
  target: ts.ScriptTarget.ESNext,
  lib: ['lib.esnext.d.ts', 'lib.dom.d.ts'],
  types: ['node'],
  typeRoots: [join(__dirname, 'node_modules/@types')],
  // The examples import these by name, as an application would.
  paths: {
    'grapevine-cluster': [join(__dirname, '../../bindings/node/index.d.ts')],
    '@opentelemetry/*': [join(__dirname, '../../examples/tracing/node_modules/@opentelemetry/*')],
  },
}

/**
 * Returns the compiled program, and a description of the errors in `files`, which may be empty.
 * @param {string[]} files
 */
function typecheck(files) {
  const paths = files.map((file) => resolve(file))
  const realPaths = new Map(paths.map((path) => [extname(path) ? path : `${path}.js`, path]))
  const host = ts.createCompilerHost(OPTIONS)
  host.readFile = (path) => ts.sys.readFile(realPaths.get(path) ?? path)
  const program = ts.createProgram([...realPaths.keys()], OPTIONS, host)
  const diagnostics = [...program.getOptionsDiagnostics(), ...program.getGlobalDiagnostics()]
  for (const path of realPaths.keys()) {
    const source = program.getSourceFile(path)
    if (!source) throw new Error(`cannot read ${path}`)
    diagnostics.push(...program.getSyntacticDiagnostics(source))
    diagnostics.push(...program.getSemanticDiagnostics(source))
  }
  return { program, errors: ts.formatDiagnostics(diagnostics, host) }
}

if (require.main === module) {
  const { errors } = typecheck(process.argv.slice(2))
  process.stdout.write(errors)
  process.exitCode = errors ? 1 : 0
}

module.exports = { ts, typecheck }
