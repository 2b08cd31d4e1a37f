#!/usr/bin/env bash
# Tests the package in TARGET/package with lintian and on booted machines.
# Usage: image-test.sh TARGET [TEST...]
set -euo pipefail
cd "$(dirname "$0")/.."

target=$(realpath "$1")
shift
PACKAGE=$(ls "$target"/package/mtxfleet_*.deb)
MEDIAMTX_BIN=$("$target/debug/mtxfleet-find-server")
LAB_WORKER=$target/debug/mtxfleet-lab-worker
export PACKAGE MEDIAMTX_BIN LAB_WORKER MACHINES="$target/machines"

packaging/check.sh
if command -v lintian >/dev/null; then
    # The maintainer scripts call systemctl directly, to do offline what Debian's helper would do.
    intended=maintainer-script-calls-systemctl
    # The socket mover must start whenever the floating address does.
    intended+=,systemd-service-file-refers-to-unusual-wantedby-target
    lintian --allow-root --fail-on error,warning --suppress-tags "$intended" "$PACKAGE"
else
    tests/setup/notes.sh skipped "the package's policy checks" "lintian is not installed"
fi
python3 -Bm tests.packaging.image_test "$@"
if [ $# -eq 0 ]; then
    tests/setup/install-missing.sh gstreamer1.0-tools:gst-launch-1.0 gstreamer1.0-plugins-{good,bad} gstreamer1.0-rtsp
    python3 -Bm tests.packaging.up_test
    python3 -Bm tests.packaging.compose_test
fi
