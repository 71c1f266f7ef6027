// The lints of the dashboard's page and of the tests' scripts. Paths are relative to the repository's root.

import js from "@eslint/js";

const MARKUP_SINKS = ["innerHTML", "outerHTML", "insertAdjacentHTML", "setHTMLUnsafe"];

export default [
  { ignores: ["**/vendor/"] },
  js.configs.recommended,
  {
    rules: {
      eqeqeq: "error",
      "max-len": ["error", 120],
      "max-lines": ["error", 300],
      "no-restricted-properties": ["error", ...MARKUP_SINKS.map((property) => ({ property }))],
      // tsc checks the page's names, and knows the browser's globals.
      "no-undef": "off",
      "prefer-const": "error",
    },
  },
];
