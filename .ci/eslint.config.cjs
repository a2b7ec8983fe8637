// .ci/scripts installs these packages outside the sources, and names their folder in NODE_PATH.
const { createRequire } = require('node:module')

const load = createRequire(__filename)
const { browser, node } = load('globals')

module.exports = [
  load('@eslint/js').configs.recommended,
  { files: ['**/page/**'], languageOptions: { globals: browser } },
  // Tests of the dashboard run in Node, and hand functions to a browser.
  { ignores: ['**/page/**'], languageOptions: { globals: { ...node, ...browser } } },
]
