#!/usr/bin/env bash
# Builds the Debian package from an existing binary, using only dpkg-deb, and prints the package's path.
# Usage: deb.sh PROGRAM DIRECTORY
set -euo pipefail

program=$(realpath "$1")
mkdir -p "$2"
directory=$(realpath "$2")
cd "$(dirname "$0")/.."

version=$(sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml | head -1)
architecture=$(dpkg --print-architecture)
# Use the commit's timestamp, so that the build is reproducible.
SOURCE_DATE_EPOCH=$(git log -1 --format=%ct 2>/dev/null || date +%s)
export SOURCE_DATE_EPOCH
# The newest glibc symbol version that the binary requires.
glibc=$(grep -ao 'GLIBC_[0-9][0-9.]*' "$program" | sort -uV | tail -1 | cut -d_ -f2)

root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
chmod 755 "$root"
units="$root/usr/lib/systemd/system"
documentation="$root/usr/share/doc/mtxfleet"

install -D -m 755 "$program" "$root/usr/bin/mtxfleet"
if command -v strip >/dev/null; then
    strip --strip-unneeded "$root/usr/bin/mtxfleet"
fi
echo "The binary is $(stat --format=%s "$root/usr/bin/mtxfleet") bytes" >&2
# Detect paths into Cargo's source cache. The pattern is specific because one of our crates is also called registry.
if grep -qaE '/registry/src/[^/]+-[0-9a-f]{16}/' "$root/usr/bin/mtxfleet"; then
    echo "The binary contains paths from the build machine: build it with make deb, without RUSTFLAGS" >&2
    exit 1
fi
manual="$root/usr/share/man/man1"
install -d -m 755 "$root/etc/mtxfleet" "$root/etc/mtxfleet-lb" "$units" "$documentation" "$manual" "$root/DEBIAN"
"$program" man "$manual"
find "$manual" -type f -exec chmod 644 {} + -exec gzip -9n {} +
install -m 644 packaging/systemd/* "$units"
# `%i` is empty in a non-template unit, so one file serves as both. Each instance needs its own instances of
# mtxfleet-doorman and mediamtx.
for unit in mtxfleet mtxfleet-doorman mediamtx; do
    sed -E 's/(mtxfleet-doorman|mediamtx)\.service/\1@%i.service/g' "packaging/systemd/$unit.service" >"$units/$unit@.service"
    chmod 644 "$units/$unit@.service"
done
# These instances ask the balancer instead of an agent to hand over the floating address. systemd-networkd removes that
# address whenever it starts. It has an instance of its own, which stays stopped for as long as it does.
for unit in mtxfleet-address systemd-networkd; do
    sed -E -e 's/^(User|StateDirectory)=mtxfleet$/&-lb/' -e '/^Exec/s/%i/mtxfleet-address/' \
        -e 's/^PartOf=.*/&\nAfter=systemd-networkd.service/' \
        -e 's|^ConditionPathExists=.*|&\nConditionPathExists=/etc/mtxfleet-lb/keepalived.conf|' \
        packaging/systemd/mtxfleet-drain-before@.service >"$units/mtxfleet-drain-before@$unit.service"
    chmod 644 "$units/mtxfleet-drain-before@$unit.service"
done
install -d -m 755 "$units/systemd-networkd.service.wants"
ln -s ../mtxfleet-drain-before@systemd-networkd.service "$units/systemd-networkd.service.wants"
# The fleet's network may be a VPN, which must stay up until the drain before a shutdown has finished.
for vpn in wg-quick@ openvpn@ openvpn-client@ openvpn-server@ strongswan strongswan-starter ipsec tailscaled zerotier-one; do
    install -D -m 644 packaging/debian/vpn.conf "$units/$vpn.service.d/mtxfleet.conf"
done
# For balancers set up by older releases, which keep their files in /etc/mtxfleet and run as the agent's user.
sed -e 's|/etc/mtxfleet-lb|/etc/mtxfleet|; s/^User=.*/User=mtxfleet/; /^# Exposed to the network/d; s/mtxfleet-lb/mtxfleet-balancer/' \
    packaging/systemd/mtxfleet-lb.service >"$units/mtxfleet-balancer.service"
chmod 644 "$units/mtxfleet-balancer.service"
install -D -m 755 packaging/migrate-logs-conf.sh "$root/usr/lib/mtxfleet/migrate-logs-conf"
install -D -m 644 packaging/debian/sysusers.conf "$root/usr/lib/sysusers.d/mtxfleet.conf"
install -D -m 644 packaging/debian/systemd.preset "$root/usr/lib/systemd/system-preset/50-mtxfleet.preset"
install -m 644 CHANGELOG.md docs/operate/{runbook,monitoring,settings}.md docs/ref/* "$documentation"
install -m 644 packaging/debian/copyright "$documentation/copyright"
# A minimal changelog in the format that Debian requires.
printf 'mtxfleet (%s) unstable; urgency=medium\n\n  * See CHANGELOG.md.\n\n -- %s  %s\n' "$version" \
    "$(sed -n 's/^Maintainer: //p' packaging/debian/control)" "$(LC_ALL=C date -uRd "@$SOURCE_DATE_EPOCH")" |
    gzip -9n >"$documentation/changelog.gz"
chmod 644 "$documentation/changelog.gz"

install -m 755 packaging/debian/{postinst,prerm,postrm} "$root/DEBIAN"
sed -e "s/@VERSION@/$version/; s/@ARCHITECTURE@/$architecture/; s/@GLIBC@/$glibc/" \
    -e "s/@SIZE@/$(du -sk "$root" | cut -f1)/" packaging/debian/control >"$root/DEBIAN/control"
(cd "$root" && find usr -type f -print0 | sort -z | xargs -0 md5sum) >"$root/DEBIAN/md5sums"

package="$directory/mtxfleet_${version}_$architecture.deb"
# Remove older packages, so that installing or testing by wildcard finds only this one.
rm -f "$directory"/mtxfleet_*_"$architecture".deb
dpkg-deb --root-owner-group -Zxz --build "$root" "$package" >&2
echo "$package"
