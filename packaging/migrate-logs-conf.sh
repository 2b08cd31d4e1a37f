#!/bin/sh
# Moves logs.conf from /etc/mtxfleet, which the agent's account owns, to /etc/mtxfleet-logs, which root owns. Runs as root.
#
#   migrate-logs-conf [--any-owner] [ETC]
#
# mtxfleet-logs.service runs this before each start, because older CloudFormation stacks still write the old path. A file that
# another account could have written is discarded. With --any-owner, which the package passes once, its GROUP line is kept.
# Exits with 1 if there is no configuration afterwards.
set -eu

any_owner=false
if [ "${1:-}" = --any-owner ]; then
    any_owner=true
    shift
fi
old=${1:-/etc}/mtxfleet/logs.conf
directory=${1:-/etc}/mtxfleet-logs
new=$directory/logs.conf

install -d -m 755 "$directory"
if [ -e "$old" ] || [ -L "$old" ]; then
    # The file is inspected only after the move, when the agent's account can no longer replace it.
    staging=$(mktemp -d "$directory/migration.XXXXXX")
    trap 'rm -rf "$staging"' EXIT
    moved=$staging/logs.conf
    mv -T "$old" "$moved"
    if [ -n "$(find "$moved" -maxdepth 0 -type f -user "$(id -u)" -links 1 ! -perm /022)" ] && grep -q 'GROUP=' "$moved"; then
        install -m 600 "$moved" "$new"
    elif $any_owner && [ -f "$moved" ] && [ ! -L "$moved" ] && group=$(grep -E -m 1 '^GROUP="?[A-Za-z0-9_./#-]+"?$' "$moved"); then
        (umask 077 && echo "$group" >"$new")
    else
        echo "Discarded $old, because it has no GROUP or an account other than root could write it. Write $new instead." >&2
    fi
fi
[ -e "$new" ]
