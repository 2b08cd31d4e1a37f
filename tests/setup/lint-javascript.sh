#!/usr/bin/env bash
# Lints JavaScript with ESLint, and checks its JSDoc types with TypeScript.
#   lint-javascript.sh DIRECTORY      the tools are installed there from npm on first use
set -euo pipefail

versions=(eslint@8.57.1 typescript@5.9.3)
# These files are exempt and must stay as they are.
exempt=(':!agent/server/api/src/page/page.js' ':!players/mtxfleet.js' ':!players/tests.js')
mapfile -t files < <(git ls-files --cached --others --exclude-standard -- '*.js' "${exempt[@]}")

tools="$1/lint-node"
installed="$tools/${versions[*]}"
if [ ! -e "$installed" ]; then
    mkdir -p "$tools"
    if ! npm install --silent --no-audit --no-fund --ignore-scripts --prefix "$tools" "${versions[@]}"; then
        tests/setup/notes.sh skipped "JavaScript lint and type checks" "cannot install ESLint and TypeScript from npm"
        exit 0
    fi
    echo '{"extends": "eslint:recommended"}' >"$tools/eslint.json"
    touch "$installed"
fi
"$tools/node_modules/.bin/eslint" --no-eslintrc --config "$tools/eslint.json" --env browser,es2022 \
    --parser-options sourceType:module "${files[@]}"
"$tools/node_modules/.bin/tsc" --allowJs --checkJs --noEmit --strict --skipLibCheck --target es2022 "${files[@]}"
