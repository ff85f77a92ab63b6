#!/bin/sh
# Prints the directory that holds cargo-nextest. If it is not installed, it is fetched from conda-forge or compiled, once, under target/.
set -eu
cd "$(dirname "$0")/.."
if program=$(command -v cargo-nextest); then
    dirname "$program"
elif command -v micromamba >/dev/null; then
    tests/conda.sh nextest cargo-nextest
else
    [ -x target/nextest-program/bin/cargo-nextest ] || cargo install --quiet --locked --debug --root target/nextest-program cargo-nextest@0.9.100
    echo "$PWD/target/nextest-program/bin"
fi
