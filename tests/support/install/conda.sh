#!/bin/sh
# conda.sh NAME PACKAGE…: installs programs that Debian lacks from conda-forge, once, under target/. Prints the directory that holds them.
set -eu
folder=${CARGO_TARGET_DIR:-$(dirname "$0")/../../../target}/servers/$1
shift
if [ ! -e "$folder/done" ]; then
    command -v micromamba >/dev/null || { echo "the tests need $*: install micromamba, which fetches it from conda-forge" >&2; exit 1; }
    mkdir -p "$folder"
    # All calls share one lock, because they share the package cache.
    exec 9>"$folder/../conda.lock"
    flock 9
    if [ ! -e "$folder/done" ]; then
        echo "installing $* from conda-forge" >&2
        micromamba create -y -q -p "$folder/programs" -c conda-forge "$@" >&2
        touch "$folder/done"
    fi
fi
(cd "$folder/programs/bin" && pwd -P)
