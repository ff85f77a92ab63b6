#!/bin/sh
# tool.sh NAME: prints the directory that holds a tool from crates.io. If it is not installed, it is fetched from conda-forge or compiled, once, under
# target/.
set -eu
cd "$(dirname "$0")/../../.."
case $1 in
    cargo-deny) version=0.19.0 ;;
    cargo-nextest) version=0.9.143 ;;
    lychee) version=0.23.0 ;;
    mdbook) version=0.5.2 ;;
esac
if program=$(command -v "$1"); then
    dirname "$program"
elif command -v micromamba >/dev/null; then
    tests/support/install/conda.sh "${1#cargo-}" "$1>=$version"
else
    [ -x "target/tools/bin/$1" ] || cargo install --quiet --locked --debug --root target/tools "$1@$version"
    echo "$PWD/target/tools/bin"
fi
