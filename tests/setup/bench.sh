#!/usr/bin/env bash
# Runs every bench (or those named) and collects their figures in TARGET/bench.json. All are run even when one fails;
# then the whole fails.
#   bench.sh TARGET [NAME...]
set -euo pipefail

target=$1
shift
names=("$@")
if [ ${#names[@]} -eq 0 ]; then
    mapfile -t names < <(sed -n 's/^        "\(.*\)" => .*/\1/p' benches/src/main.rs)
fi

# These count frames, or wait for timers, and take half of two cores: the rows run side by side. What computes the same on any
# machine takes the time that they leave. All others have the machine for themselves, before them.
waiting=("last_hop" "odd_cameras" "drains outage cycles failover load_step" "crashes detection camera_restarts")
computing="placement zones amplification frontier"

results=$(mktemp -d)
trap 'rm -r "$results"' EXIT

# run NICENESS NAMES: those of them that are wanted, one after the other.
run() {
    local name began
    for name in $2; do
        [[ " ${names[*]} " == *" $name "* ]] || continue
        began=$SECONDS
        nice -n "$1" "$target/release/mtxfleet-bench" "$name" 2>&1 >"$results/$name.json" | sed -u "s/^/$name: /" >&2 ||
            echo "$name" >>"$results/failed"
        echo "== $name took $((SECONDS - began)) s" >&2
    done
}

for name in "${names[@]}"; do
    [[ " ${waiting[*]} $computing " == *" $name "* ]] || run 0 "$name"
done
for row in "${waiting[@]}"; do
    run 0 "$row" &
    # A fleet that starts takes both cores for a moment.
    [ ${#names[@]} -eq 1 ] || sleep 10
done
run 19 "$computing"
wait

{
    echo '['
    cat "$results"/*.json | sed '$!s/$/,/; s/^/  /'
    echo ']'
} >"$target/bench.json"
cat "$target/bench.json"
echo "Written to $target/bench.json" >&2
if [ -e "$results/failed" ]; then
    echo "FAILED: $(xargs <"$results/failed")" >&2
    exit 1
fi
