#!/usr/bin/env bash
# Tests the package in TARGET/package with lintian and on booted machines.
# Usage: image-test.sh TARGET [TEST...]
set -euo pipefail
cd "$(dirname "$0")/.."

target=$(realpath "$1")
shift
PACKAGE=$(ls "$target"/package/mtxfleet_*.deb)
MEDIAMTX_BIN=$("$target/debug/mtxfleet-find-server")
MTXFLEET_TEST_NOTES=$(mktemp)
export MTXFLEET_TEST_NOTES
trap 'rm -f "$MTXFLEET_TEST_NOTES"' EXIT
LAB_WORKER=$target/debug/mtxfleet-lab-worker
export PACKAGE MEDIAMTX_BIN LAB_WORKER MACHINES="$target/machines"

packaging/check.sh
if command -v lintian >/dev/null; then
    # The maintainer scripts call systemctl directly, to do offline what Debian's helper would do.
    lintian --allow-root --fail-on error,warning --suppress-tags maintainer-script-calls-systemctl "$PACKAGE"
else
    echo "skipped: lintian is not installed" >&2
fi
python3 packaging/tests/image_test.py "$@"

echo "Checks that ran or were skipped:"
sort -u "$MTXFLEET_TEST_NOTES" | sed 's/^/  /'
