// .ci/scripts installs these packages outside the source tree, and sets NODE_PATH to their directory.
const { createRequire } = require('node:module')

const load = createRequire(__filename)
const { browser, node } = load('globals')

module.exports = [
  load('@eslint/js').configs.recommended,
  { files: ['**/page/**'], languageOptions: { globals: browser } },
  // The dashboard's tests run in Node but pass functions to a browser, so they need both sets of globals.
  { ignores: ['**/page/**'], languageOptions: { globals: { ...node, ...browser } } },
]
