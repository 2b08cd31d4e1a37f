#!/usr/bin/env bash
# Builds the Debian package around a program that is built already, with dpkg-deb alone, and prints its path.
#   deb.sh PROGRAM FOLDER
set -euo pipefail

# Of the program: far more than it has, so that only what nobody meant to link stops here. Its package is a quarter of it.
most=40000000

program=$(realpath "$1")
mkdir -p "$2"
folder=$(realpath "$2")
cd "$(dirname "$0")/.."

version=$(sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml | head -1)
architecture=$(dpkg --print-architecture)
# That of the commit, so that the same source makes the same package.
SOURCE_DATE_EPOCH=$(git log -1 --format=%ct 2>/dev/null || date +%s)
export SOURCE_DATE_EPOCH
# The newest of the C library's versions that the program names.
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
size=$(stat --format=%s "$root/usr/bin/mtxfleet")
echo "The program has $size bytes, and may have $most" >&2
if [ "$size" -gt "$most" ]; then
    exit 1
fi
# Where Cargo keeps sources; a crate of ours is called registry, too.
if grep -qaE '/registry/src/[^/]+-[0-9a-f]{16}/' "$root/usr/bin/mtxfleet"; then
    echo "The program names folders of the machine that built it: build it by make deb, without RUSTFLAGS" >&2
    exit 1
fi
manual="$root/usr/share/man/man1"
install -d -m 755 "$root/etc/mtxfleet" "$root/etc/mtxfleet-lb" "$units" "$documentation" "$manual" "$root/DEBIAN"
"$program" man "$manual"
find "$manual" -type f -exec chmod 644 {} + -exec gzip -9n {} +
install -m 644 packaging/systemd/* "$units"
# `%i` is empty in a unit without an instance, so the same text serves both; but each agent has a doorman of its own.
for unit in mtxfleet mtxfleet-doorman mediamtx; do
    sed 's/mtxfleet-doorman\.service/mtxfleet-doorman@%i.service/g' "packaging/systemd/$unit.service" >"$units/$unit@.service"
    chmod 644 "$units/$unit@.service"
done
# Balancers that releases before set up have their files in /etc/mtxfleet, for the agent's account.
sed -e 's|/etc/mtxfleet-lb|/etc/mtxfleet|; s/^User=.*/User=mtxfleet/; /^# Open to the world/d; s/mtxfleet-lb/mtxfleet-balancer/' \
    packaging/systemd/mtxfleet-lb.service >"$units/mtxfleet-balancer.service"
chmod 644 "$units/mtxfleet-balancer.service"
install -D -m 755 packaging/migrate-logs-conf.sh "$root/usr/lib/mtxfleet/migrate-logs-conf"
install -D -m 644 packaging/debian/sysusers.conf "$root/usr/lib/sysusers.d/mtxfleet.conf"
install -D -m 644 packaging/debian/systemd.preset "$root/usr/lib/systemd/system-preset/50-mtxfleet.preset"
install -m 644 CHANGELOG.md docs/guide/{runbook,configure}.md docs/ref/* "$documentation"
install -m 644 packaging/debian/copyright "$documentation/copyright"
# Debian's form, which has no more to say.
printf 'mtxfleet (%s) unstable; urgency=medium\n\n  * See CHANGELOG.md.\n\n -- %s  %s\n' "$version" \
    "$(sed -n 's/^Maintainer: //p' packaging/debian/control)" "$(LC_ALL=C date -uRd "@$SOURCE_DATE_EPOCH")" |
    gzip -9n >"$documentation/changelog.gz"
chmod 644 "$documentation/changelog.gz"

install -m 755 packaging/debian/{postinst,prerm,postrm} "$root/DEBIAN"
sed -e "s/@VERSION@/$version/; s/@ARCHITECTURE@/$architecture/; s/@GLIBC@/$glibc/" \
    -e "s/@SIZE@/$(du -sk "$root" | cut -f1)/" packaging/debian/control >"$root/DEBIAN/control"
(cd "$root" && find usr -type f -print0 | sort -z | xargs -0 md5sum) >"$root/DEBIAN/md5sums"

package="$folder/mtxfleet_${version}_$architecture.deb"
# Whoever installs or tests what is there is to have this one alone.
rm -f "$folder"/mtxfleet_*_"$architecture".deb
dpkg-deb --root-owner-group -Zxz --build "$root" "$package" >&2
echo "$package"
