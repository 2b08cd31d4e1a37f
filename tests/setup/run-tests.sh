#!/usr/bin/env bash
# Runs the tests of the workspace, and says at the end which servers it ran on, and what was skipped.
#   run-tests.sh FOLDER merge           what must hold before a merge
#   run-tests.sh FOLDER ARGUMENT...     what the arguments of `cargo test` name
# FOLDER has the programs that are built already.
set -euo pipefail

built=$1
shift

# `make` gives one with what the lints have skipped.
: "${MTXFLEET_TEST_NOTES:=$(mktemp)}"
export MTXFLEET_TEST_NOTES
trap 'rm -f "$MTXFLEET_TEST_NOTES"' EXIT

# Looked for once, and not by each test: downloading may take long to fail.
if server="$("$built/mtxfleet-find-server")"; then
    export MEDIAMTX_BIN="$server"
elif [ $? -eq 1 ]; then
    if [ -n "${MTXFLEET_REQUIRE_MEDIAMTX:-}" ]; then
        echo "MTXFLEET_REQUIRE_MEDIAMTX is set, so the tests will not run against the mock server" >&2
        exit 1
    fi
    export MTXFLEET_NO_DOWNLOAD=1
else
    exit 1
fi

# Most tests wait for something, so more run side by side than there are cores; those that start a whole fleet wait for
# each other and run a few at a time.
export RUST_TEST_THREADS="${RUST_TEST_THREADS:-8}"
if [ "$*" = merge ]; then
    "${CARGO:-cargo}" build --quiet --locked --workspace --lib --bins --tests --examples --message-format json |
        "$(dirname "$0")/run-built.py"
else
    "${CARGO:-cargo}" test --locked --no-fail-fast "$@"
fi

echo
echo "All checks passed. What ran, and what did not:"
sort -u "$MTXFLEET_TEST_NOTES" | sed 's/^/  /'
