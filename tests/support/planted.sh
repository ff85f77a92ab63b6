#!/bin/bash
# planted.sh [PART]: puts the faults of tests/support/planted/ back into a copy of HEAD, one at a time, and checks that a test finds each. PART selects the
# faults that have it in their name. The first line of each patch has the arguments for `cargo test`.
set -eu
cd "$(dirname "$0")/../.."
export CARGO_TARGET_DIR=$PWD/target/planted/target
copy=target/planted/source
rm -rf "$copy"
git clone --quiet --shared . "$copy"
cd "$copy"

found=0 missed=0
declare -A passes
for patch in tests/support/planted/*"${1:-}"*.patch; do
    name=$(basename "$patch" .patch)
    line=$(sed -n '1s/^# test: //p' "$patch")
    read -r -a arguments <<<"$line"
    log=../$name.log
    # A test that always fails would seem to find every fault.
    [ -n "${passes[$line]:-}" ] || cargo test --locked "${arguments[@]}" >"$log" 2>&1 \
        || { echo "cargo test $line fails without a fault: see target/planted/$name.log"; exit 1; }
    passes[$line]=yes
    git apply "$patch"
    if ! cargo test --locked "${arguments[@]}" >"$log" 2>&1 && grep -q '^test result: FAILED' "$log"; then
        echo "$name: found by $(sed -n 's/^test \(.*\) \.\.\. FAILED$/\1/p' "$log" | paste -sd ' ')"
        found=$((found + 1))
    else
        echo "$name: NOT FOUND: see target/planted/$name.log"
        missed=$((missed + 1))
    fi
    git apply --reverse "$patch"
done
echo "$found passed, $missed failed"
[ "$missed" = 0 ]
