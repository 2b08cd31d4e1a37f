#!/usr/bin/env bash
# Runs every property test and simulation with new seeds and many cases, plus every test in a module named `soak`. To
# reproduce a failure, set these variables to the values that the script prints: PROPTEST_RNG_SEED, PROPTEST_CASES,
# MTXFLEET_ELECTION_FIRST, MTXFLEET_DETECTOR_FIRST.
#   soak.sh DIRECTORY [TEST...]      runs only tests whose names contain a TEST; DIRECTORY holds the binaries
# Without a TEST, it also needs the binary that `make deb` builds.
set -euo pipefail

fresh() { od -An -N4 -tu4 /dev/urandom | tr -d ' '; }
export PROPTEST_CASES="${PROPTEST_CASES:-5000}"
export PROPTEST_RNG_SEED="${PROPTEST_RNG_SEED:-$(fresh)}"
export MTXFLEET_ELECTION_FIRST="${MTXFLEET_ELECTION_FIRST:-$(fresh)}"
export MTXFLEET_ELECTION_SCHEDULES="${MTXFLEET_ELECTION_SCHEDULES:-100000}"
export MTXFLEET_DETECTOR_FIRST="${MTXFLEET_DETECTOR_FIRST:-$(fresh)}"
export MTXFLEET_DETECTOR_NODE_SECONDS="${MTXFLEET_DETECTOR_NODE_SECONDS:-3000000}"
env | grep -E '^(PROPTEST|MTXFLEET)_' | sort

programs=$1
shift
run=("$(dirname "$0")/run-tests.sh" "$programs" --workspace --tests -- --nocapture)
if [ $# -gt 0 ]; then
    exec "${run[@]}" "$@"
fi

# Find the functions inside `proptest! { ... }`. The block ends at the closing brace with the same indentation.
# shellcheck disable=SC2016 # awk's own variables
mapfile -t properties < <(git ls-files '*.rs' | xargs awk '
    /^ *proptest! \{/ { inside = 1; margin = match($0, /[^ ]/) }
    inside && /^ *fn [a-z0-9_]+\(/ { name = $0; sub(/^ *fn /, "", name); sub(/\(.*/, "", name); print name }
    inside && /^ *\}$/ && match($0, /[^ ]/) == margin { inside = 0 }
' | sort -u)
properties+=(election_is_safe_and_live_under_any_faults failures_are_detected_without_false_deaths)

# Both runs below would otherwise write the same wheel.
MTXFLEET_WHEEL=${MTXFLEET_WHEEL:-$("$(dirname "$0")/debug-wheel.py" "$programs")}
export MTXFLEET_WHEEL

# The scenarios mostly wait, so the property tests use the remaining CPU time. Ctrl-C must stop both.
env --default-signal=INT RUST_TEST_THREADS=1 nice -n 19 "${run[@]}" --skip soak:: "${properties[@]}" &
failed=()
"${run[@]}" --skip life::soak:: soak:: || failed+=(scenarios)
wait $! || failed+=(properties)

# The life test's four machines overload two cores, unless their binary is optimised and nothing else runs.
MTXFLEET_BIN=$(realpath "$programs/../dist/mtxfleet") "${run[@]}" life::soak:: || failed+=(life)
if [ ${#failed[@]} -gt 0 ]; then
    echo "FAILED: ${failed[*]}" >&2
    exit 1
fi
