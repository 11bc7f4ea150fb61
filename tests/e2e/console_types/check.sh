#!/usr/bin/env bash
# Checks the console against the OpenAPI document: a wrong path, parameter or field fails.
# Needs the npm packages that `tests/e2e/run.sh --install-only` installs.
set -euo pipefail
cd "$(dirname "$0")/../../.."
tools=target/e2e

# A copy is checked, in which the types of the libraries stand in the place of their minified code.
work=$tools/console
rm -rf $work
mkdir -p $work/vendor
cp src/api/console/*.js tests/e2e/console_types/{tsconfig.json,calls.d.ts,mistakes.js} $work
echo 'export * from "preact";' >$work/vendor/preact.d.ts
echo 'export * from "preact/hooks";' >$work/vendor/hooks.d.ts
echo 'export default function htm(this: unknown, markup: TemplateStringsArray, ...values: unknown[]): any;' \
  >$work/vendor/htm.d.ts
$tools/node_modules/.bin/openapi-typescript openapi/tertulia.json --output $work/openapi.d.ts \
  --root-types --root-types-no-schema-prefix --default-non-nullable=false >/dev/null
$tools/node_modules/.bin/tsc --project $work | sed "s|^$work/|src/api/console/|"
echo "console types: $(ls src/api/console/*.js | wc -l) modules fit the API," \
  "$(grep -c '^// @ts-expect-error' $work/mistakes.js) mistakes are refused"
