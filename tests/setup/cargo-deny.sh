#!/usr/bin/env bash
# Checks licences, banned crates, sources and advisories with cargo-deny. If cargo-deny is missing, the script builds
# it, which takes a few minutes. If the advisory database cannot be downloaded, the script skips that check and says so.
set -euo pipefail

# This version builds with the compiler in rust-toolchain.toml. Newer versions may need a newer compiler.
version=0.20.2

# Timeout in seconds for cloning the database. On some networks without internet access, the connection hangs.
fetch_timeout=120

if ! cargo deny --version >/dev/null 2>&1; then
    echo "cargo-deny is missing; building it"
    # A debug build compiles in a third of the time, and each run is only a few seconds slower.
    cargo install --locked --quiet --debug "cargo-deny@$version"
fi

cargo deny --log-level error check bans licenses sources
if timeout "$fetch_timeout" cargo deny --log-level error fetch db 2>/dev/null; then
    cargo deny --log-level error check --disable-fetch advisories
else
    "$(dirname "$0")/notes.sh" skipped "cargo deny advisories" "the RustSec database cannot be fetched from here"
fi
