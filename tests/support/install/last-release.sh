#!/bin/sh
# Prints a directory with the last release's program, `howdah`, and its Helm chart, `chart`. The first call builds the program from the commit in
# tests/support/released/last.txt, which takes some minutes. With the argument `release`, the program is optimised, for benchmarks.
set -eu
cd "$(dirname "$0")/../../.."
commit=$(cat tests/support/released/last.txt)
profile=${1:-debug}
root=$PWD/target/last-release${1:+-optimised}
mkdir -p "$root"
# Tests that start at the same time wait for one build.
exec 9>"$root/lock"
flock 9

if [ ! -d "$root/$commit" ]; then
    if ! git cat-file -e "$commit^{commit}" 2>/dev/null; then
        echo "last-release.sh: this clone lacks the last release's commit. Get it with: git fetch --depth 1 origin $commit" >&2
        exit 1
    fi
    work=$root/work
    # A build that was interrupted has left its work tree registered.
    git worktree remove --force "$work/source" 2>/dev/null || true
    rm -rf "$work"
    # A work tree of its own lets the program name its commit. Its build directory is separate too, because Cargo would take its crates for ours.
    git worktree add --quiet --force --detach "$work/source" "$commit"
    trap 'git worktree remove --force "$work/source"; rm -rf "$work"' EXIT
    HOWDAH_GLIBC=$(docker/glibc.sh 17)
    export HOWDAH_GLIBC
    (cd "$work/source" && CARGO_INCREMENTAL=0 cargo build ${1:+--release} --locked --bin howdah --target-dir "$work/target" >&2 9>&-)
    mkdir "$work/done"
    mv "$work/target/$profile/howdah" "$work/source/compose/kubernetes/chart" "$work/done"
    mv "$work/done" "$root/$commit"
fi
echo "$root/$commit"
