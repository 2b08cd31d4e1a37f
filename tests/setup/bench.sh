#!/usr/bin/env bash
# Runs all benchmarks, or the named ones, and collects their results in TARGET/bench.json. If a benchmark fails, the
# others still run and the script fails at the end.
#   bench.sh TARGET [NAME...]
set -euo pipefail

target=$1
shift
names=("$@")
if [ ${#names[@]} -eq 0 ]; then
    mapfile -t names < <(sed -n 's/^        "\(.*\)" => .*/\1/p' benches/src/main.rs)
    names+=(recordings fleet_cost control_api full_day)
    if [ "$(id -u)" -eq 0 ]; then
        names+=(relocation)
    fi
fi

# The benchmarks in `waiting` count frames or wait for timers and use about half of two cores, so the rows of that array
# run concurrently. Those in `computing` give the same results on any machine and use the remaining CPU time. All other
# benchmarks run first, one at a time.
waiting=("last_hop camera_restarts" "odd_cameras" "drains outage cycles failover load_step" "crashes detection")
computing="placement zones amplification frontier"

results=$(mktemp -d)
trap 'rm -r "$results"' EXIT

# Prints the CPU time that programs have asked for since boot, and the part of it that a hypervisor withheld, in ticks.
cpu_ticks() {
    awk '$1 == "cpu" { print $2 + $3 + $4 + $7 + $8 + $9, $9 }' /proc/stat
}

# run NICENESS NAMES: runs the requested benchmarks among NAMES, one after another.
run() {
    local name began command script wanted stolen wanted_before stolen_before
    for name in $2; do
        [[ " ${names[*]} " == *" $name "* ]] || continue
        began=$SECONDS
        read -r wanted_before stolen_before < <(cpu_ticks)
        command=("$target/release/mtxfleet-bench" "$name")
        if script=$(compgen -G "tests/*/${name}_bench.py"); then
            script=${script%.py}
            command=(env MEDIAMTX_BIN="$("$target/release/mtxfleet-find-server")" python3 -Bm "${script//\//.}" "$target/release")
        fi
        nice -n "$1" "${command[@]}" 2>&1 >"$results/$name.json" | sed -u "s/^/$name: /" >&2 ||
            echo "$name" >>"$results/failed"
        read -r wanted stolen < <(cpu_ticks)
        stolen=$((100 * (stolen - stolen_before) / (wanted - wanted_before + 1)))
        echo "== $name took $((SECONDS - began)) s, with $stolen% steal time" >&2
    done
}

for name in "${names[@]}"; do
    [[ " ${waiting[*]} $computing " == *" $name "* ]] || run 0 "$name"
done
for row in "${waiting[@]}"; do
    run 0 "$row" &
    # A starting fleet briefly uses both cores, so stagger the starts.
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
