#!/usr/bin/env bash
# Fuzzes the parsers of untrusted input with cargo-fuzz, which the script builds if it is missing. Inputs that reach new
# code are kept in fuzz/corpus for the next run. Inputs that crash a parser are saved in fuzz/artifacts, and the last
# lines of output show how to reproduce the crash.
#   fuzz.sh SECONDS [TARGET...]      runs each target for SECONDS (default: all of fuzz/fuzz_targets)
set -euo pipefail

version=0.13.1

seconds=$1
shift
targets=("$@")
if [ ${#targets[@]} -eq 0 ]; then
    mapfile -t targets < <(basename --suffix=.rs -a fuzz/fuzz_targets/*.rs)
fi

if ! cargo fuzz --version >/dev/null 2>&1; then
    echo "cargo-fuzz is missing; building it"
    cargo install --locked --quiet --debug "cargo-fuzz@$version"
fi

# Fuzz the same dependency versions that are released.
cp Cargo.lock fuzz/Cargo.lock

# Fuzzing without a sanitizer works with the compiler in rust-toolchain.toml. It finds panics, hangs and excessive
# memory use.
failed=()
for target in "${targets[@]}"; do
    corpus=(fuzz/corpus/"$target")
    case $target in
        recording | playback) corpus+=(agent/media/mp4/tests/data) ;;
        settings) corpus+=(mediamtx-config/tests/golden) ;;
        *) corpus+=(fuzz/seeds/"$target") ;;
    esac
    mkdir -p "${corpus[0]}"
    echo "== $target, $seconds s"
    cargo fuzz run --sanitizer none "$target" "${corpus[@]}" -- \
        -max_total_time="$seconds" -timeout=5 -rss_limit_mb=1024 -print_final_stats=1 || failed+=("$target")
done
if [ ${#failed[@]} -gt 0 ]; then
    echo "FAILED: ${failed[*]}" >&2
    exit 1
fi
