#!/usr/bin/env bash
# Builds the container image with the agent, MediaMTX and HAProxy, and saves it as an archive that `docker load`,
# `podman load`, `ctr images import`, `kind load image-archive` and skopeo accept.
#
#   build.sh MTXFLEET MEDIAMTX TAG ARCHIVE
#
# MTXFLEET and MEDIAMTX are the two executables. BUILDER selects docker, podman or mmdebstrap. By default the script
# uses the first of these that works. mmdebstrap needs no daemon and no image registry, only a Debian mirror.
# EXTRA_PACKAGES adds Debian packages, separated by spaces. BASE replaces the base image of docker and podman.
set -euo pipefail

[[ $# == 4 ]] || { echo "usage: $0 MTXFLEET MEDIAMTX TAG ARCHIVE" >&2; exit 2; }
mtxfleet=$1 mediamtx=$2 tag=$3 archive=$4
here=$(dirname "$(realpath "$0")")
mkdir -p "$(dirname "$archive")"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

detect_builder() {
    if docker info >/dev/null 2>&1; then
        echo docker
    elif podman info >/dev/null 2>&1; then
        echo podman
    elif command -v mmdebstrap >/dev/null; then
        echo mmdebstrap
    else
        echo "cannot build the image: install Docker, Podman or mmdebstrap" >&2
        exit 1
    fi
}

# The Containerfile takes the agent from a Debian package and MediaMTX from an image, so both are wrapped first.
build_with_engine() {
    local engine=$1
    mkdir "$work/context" "$work/mediamtx"
    "$here/../deb.sh" "$mtxfleet" "$work/context" >/dev/null
    install -m 755 "$mediamtx" "$work/mediamtx/mediamtx"
    tar -C "$work/mediamtx" -c mediamtx | "$engine" import - localhost/mtxfleet-mediamtx >/dev/null
    "$engine" build --tag "$tag" --file "$here/Containerfile" --build-arg MEDIAMTX=localhost/mtxfleet-mediamtx \
        --build-arg "BASE=${BASE:-debian:12-slim}" --build-arg "EXTRA_PACKAGES=${EXTRA_PACKAGES:-}" "$work/context"
    rm -f "$archive"
    "$engine" save --output "$archive" "$tag"
}

# Produces the same contents as the Containerfile. The Debian layer is cached next to the archive for a day.
# shellcheck disable=SC2016 # mmdebstrap expands $1 in its hooks.
build_with_mmdebstrap() {
    local packages="ca-certificates haproxy tini ${EXTRA_PACKAGES:-}" base
    base=$(dirname "$archive")/base-$(cksum <<<"$packages" | cut -d' ' -f1).tar
    if [[ -z $(find "$base" -mtime -1 2>/dev/null) ]]; then
        mmdebstrap --quiet --variant=minbase --include="$packages" \
            --dpkgopt='path-exclude=/usr/share/man/*' --dpkgopt='path-exclude=/usr/share/locale/*' \
            --customize-hook='chroot "$1" sh -ec "
                groupadd --gid 999 mediamtx
                useradd --system --uid 999 --gid 999 mediamtx
                groupadd --gid 998 mtxfleet
                useradd --system --uid 998 --gid 998 --groups mediamtx mtxfleet
                install -d -m 751 -o mtxfleet -g mediamtx /etc/mtxfleet
                install -d -m 750 -o mtxfleet -g mtxfleet /var/lib/mtxfleet /var/lib/mtxfleet-balancer
                install -d -m 770 -o mediamtx -g mediamtx /var/lib/mediamtx"' \
            --customize-hook='rm -f "$1"/etc/hostname "$1"/etc/resolv.conf' \
            bookworm "$work/debian.tar"
        mv "$work/debian.tar" "$base"
    fi
    cp "$base" "$work/base.tar"
    install -D -m 755 "$mtxfleet" "$work/programs/usr/bin/mtxfleet"
    install -D -m 755 "$mediamtx" "$work/programs/usr/local/bin/mediamtx"
    install -d -m 1777 "$work/programs/mtxfleet"
    install -m 644 <(echo "paths: {all_others: {}}") "$work/programs/mediamtx.yml"
    tar -C "$work/programs" --owner=0 --group=0 --numeric-owner -cf "$work/programs.tar" usr mtxfleet mediamtx.yml

    digest() { echo "sha256:$(sha256sum <"$work/$1" | cut -d' ' -f1)"; }
    cat >"$work/config.json" <<END
{"architecture": "$(dpkg --print-architecture)", "os": "linux",
 "config": {"Env": ["PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "TZ=UTC"],
            "Cmd": ["tini", "--", "mtxfleet", "up", "--container"]},
 "rootfs": {"type": "layers", "diff_ids": ["$(digest base.tar)", "$(digest programs.tar)"]}}
END
    echo "[{\"Config\": \"config.json\", \"RepoTags\": [\"$tag\"], \"Layers\": [\"base.tar\", \"programs.tar\"]}]" \
        >"$work/manifest.json"
    tar -C "$work" -c manifest.json config.json base.tar programs.tar >"$archive"
}

builder=${BUILDER:-$(detect_builder)}
case $builder in
docker | podman) build_with_engine "$builder" ;;
mmdebstrap) build_with_mmdebstrap ;;
*) echo "BUILDER must be docker, podman or mmdebstrap, not $builder" >&2; exit 2 ;;
esac
echo "$archive contains $tag (built with $builder)"
