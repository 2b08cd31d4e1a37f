#!/usr/bin/env bash
# Records what ran and what was skipped in the file $MTXFLEET_TEST_NOTES, which `make` sets. Rust tests write to the
# same file with tests/support/src/notes.rs.
#   notes.sh ran WHAT
#   notes.sh skipped WHAT WHY
#   notes.sh summary             prints the notes; if CI is set, fails on a skip that allowed-skips.txt does not list
set -euo pipefail

note() {
    if [ -n "${MTXFLEET_TEST_NOTES:-}" ]; then
        echo "${1//$'\n'/ }" >>"$MTXFLEET_TEST_NOTES"
    else
        echo "$1" >&2
    fi
}

summary() {
    local allowed unexpected
    echo "These checks ran or were skipped:"
    sort -u "$MTXFLEET_TEST_NOTES" | sed 's/^/  /'

    allowed=$(dirname "$0")/allowed-skips.txt
    unexpected=$(sed -n 's/^skipped: //p' "$MTXFLEET_TEST_NOTES" | sort -u |
        grep -vEf <(sed '/^#/d; /^$/d' "$allowed")) || [ $? -eq 1 ]
    if [ -n "${CI:-}" ] && [ -n "$unexpected" ]; then
        printf '\nFAILED: CI may skip only what %s lists, but it skipped:\n%s\n' "$allowed" "$unexpected" >&2
        exit 1
    fi
}

case $1 in
    ran) note "ran:     $2" ;;
    skipped) note "skipped: $2: $3" ;;
    summary) summary ;;
    *) echo "usage: notes.sh ran WHAT | skipped WHAT WHY | summary" >&2 && exit 2 ;;
esac
