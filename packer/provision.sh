#!/bin/sh
# Prepares a Debian or Ubuntu machine for imaging, and removes machine-specific data at the end. It is safe to run twice, and
# needs no network if it is given local files and HAProxy is installed.
# Usage: provision.sh PACKAGE MEDIAMTX [MORE...]
# Each argument is a file or URL#sha256=SUM. MEDIAMTX may be a release archive. MORE are additional Debian packages.
set -eu

here=$(dirname "$0")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# get SOURCE TARGET
get() {
    case $1 in
        *://*'#sha256='*)
            curl --fail --silent --show-error --location --retry 3 --output "$2" "${1%%#sha256=*}"
            echo "${1##*#sha256=}  $2" | sha256sum --check --quiet
            ;;
        *://*)
            echo "$1 has no checksum; use $1#sha256=SUM" >&2
            return 1
            ;;
        *) cp "$1" "$2" ;;
    esac
}

get "$1" "$work/mtxfleet.deb"
get "$2" "$work/mediamtx"
if tar -xzf "$work/mediamtx" -C "$work" --transform "s,.*,unpacked," mediamtx 2>/dev/null; then
    mv "$work/unpacked" "$work/mediamtx"
fi

shift 2
for more; do
    get "$more" "$work/more-$#.deb"
    shift
done

# A freshly booted machine may be running unattended upgrades. Wait for the dpkg lock, and use private directories for
# the rest.
mkdir -p "$work/lists/partial" "$work/archives/partial"
export DEBIAN_FRONTEND=noninteractive APT_CONFIG="$work/apt.conf"
cat >"$APT_CONFIG" <<END
DPkg::Lock::Timeout "120";
Dir::State::Lists "$work/lists";
Dir::Cache "$work";
APT::Sandbox::User "root";
END

apt-get --quiet=2 install --reinstall --allow-downgrades "$work"/*.deb
install -m 755 "$work/mediamtx" /usr/local/bin/mediamtx
/usr/local/bin/mediamtx --version

# HAProxy is for machines that become load balancers. Only `mtxfleet balancer` runs it, so its own unit is disabled.
if ! command -v haproxy >/dev/null; then
    apt-get --quiet=2 update || true
    apt-get --quiet=2 install --no-install-recommends haproxy ||
        echo "Cannot install HAProxy: machines from this image cannot be load balancers" >&2
fi
systemctl --quiet disable haproxy 2>/dev/null || true
# On the first boot of an image, systemd enables every unit that no preset disables.
install -d /etc/systemd/system-preset
echo 'disable haproxy.service' >/etc/systemd/system-preset/50-haproxy.preset

if command -v cloud-init >/dev/null; then
    cloud-init clean --logs --seed --machine-id
else
    : >/etc/machine-id
    echo "cloud-init is not installed: machines from this image must generate their own SSH host keys (ssh-keygen -A)" >&2
fi
# This is not a hook of `cloud-init clean`, because operators also run that command on machines that are in use.
sh "$here/clean.sh"
