#!/bin/bash
# demo-images.sh FLAVOUR TAG: builds the images of a demo, Howdah's under TAG. It prints a line for each step, and the log of a step that fails.
#
# Howdah is a debug build, which has its checks on and compiles in a fraction of the time of a release build.
set -eu
cd "$(dirname "$0")/.."
flavour=$1 tag=$2 major=${PG_MAJOR:-17}
logs=target/demo-logs

if [ "$(uname -s)" != Linux ] || ! command -v cargo >/dev/null; then
    echo "demo: 'make demo' compiles on this machine, which needs Linux and Rust. 'docker compose up' needs only Docker." >&2
    exit 1
fi
mkdir -p "$logs"

# step NAME TEXT COMMAND…: says TEXT, and runs the command with its output in the log NAME.
step() {
    log=$logs/$1.log text=$2
    shift 2
    echo "$text (log: $log)"
    "$@" >"$log" 2>&1 </dev/null && return
    tail -n 40 "$log" >&2
    echo "demo: this step failed: $text. Its whole log is $log." >&2
    return 1
}

compile() {
    older=$(docker/glibc.sh "$major") || return
    # There are no examples. Asking for them selects the features of the tests' libraries, so `make test` reuses all that is compiled here.
    HOWDAH_GLIBC=$older cargo build --locked --bin howdah --examples
}

servers() {
    docker/image.sh postgresql || return
    case $flavour in
        consul | etcd | zookeeper) docker/image.sh "$flavour" ;;
        etcd2) docker/image.sh etcd ;;
        exhibitor) docker/image.sh zookeeper && docker/image.sh haproxy ;;
        kubernetes) docker/image.sh control-plane ;;
    esac
}

# The servers' images are mostly downloaded, so they are built while the compiler runs.
# Each step is a process group, so that it can be ended with all that it has started.
set -m
step servers "Installing PostgreSQL $major in an image" servers &
installing=$!
step compile "Compiling Howdah, which takes some minutes the first time" compile &
compiling=$!
set +m
trap 'kill -- "-$installing" "-$compiling" 2>/dev/null || true' EXIT
# A failed compilation lets this step end, because it may be installing a package on this machine.
wait "$installing"
wait "$compiling"
trap - EXIT
step image "Building the image $tag" env BINARY=target/debug/howdah docker/image.sh howdah "$tag"
