#!/bin/sh
# A container engine that starts nothing. A container's ID is the path of a file that holds its restart policy.
case $1 in
inspect) cat "$4" ;;
update) printf %s "$3" >"$4" ;;
esac
