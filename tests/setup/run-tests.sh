#!/usr/bin/env bash
# Runs the workspace's tests, on MediaMTX if it is available.
#   run-tests.sh DIRECTORY merge           runs the tests that must pass before a merge
#   run-tests.sh DIRECTORY package         runs the tests of the packaged binary in $MTXFLEET_BIN
#   run-tests.sh DIRECTORY ARGUMENT...     passes the arguments to `cargo test`
# DIRECTORY holds the binaries, which must already be built.
set -euo pipefail

built=$1
shift

# Find MediaMTX once for all tests, because a download can take a long time to fail.
if server="$("$built/mtxfleet-find-server")"; then
    export MEDIAMTX_BIN="$server"
elif [ $? -eq 1 ]; then
    if [ -n "${MTXFLEET_REQUIRE_MEDIAMTX:-}" ]; then
        echo "MTXFLEET_REQUIRE_MEDIAMTX is set, so the tests will not run against the mock server" >&2
        exit 1
    fi
    "$(dirname "$0")/notes.sh" skipped "the real server, so the mock server was used" "mediamtx is not installed"
    export MTXFLEET_NO_DOWNLOAD=1
else
    exit 1
fi

MTXFLEET_WHEEL=${MTXFLEET_WHEEL:-$("$(dirname "$0")/debug-wheel.py" "$built")}
export MTXFLEET_WHEEL

# Most tests spend their time waiting, so use more threads than there are cores. Tests that start a whole fleet limit
# their own concurrency.
export RUST_TEST_THREADS="${RUST_TEST_THREADS:-8}"
if [ "$*" = merge ] || [ "$*" = package ]; then
    "${CARGO:-cargo}" build --quiet --locked --workspace --lib --bins --tests --examples --message-format json |
        "$(dirname "$0")/run-built.py" "$1"
else
    "${CARGO:-cargo}" test --locked --no-fail-fast "$@"
fi
