#!/bin/sh
# compile.sh DIRECTORY [RUSTC OPTION…]: puts `howdah` and `own-volume` there. docker/image.sh supplies both in the build context, and then nothing is
# compiled.
set -eu
mkdir -p "$1"
programs=$(cd "$1" && pwd)
shift
cd "$(dirname "$0")/.."
if [ -e howdah ]; then
    cp howdah own-volume "$programs/"
    exit 0
fi
# Of Git's files, the build context has only those that name the commit.
if [ -f .git/HEAD ]; then
    read -r HOWDAH_COMMIT branch <.git/HEAD
    [ -z "$branch" ] || HOWDAH_COMMIT=$(cat ".git/$branch" 2>/dev/null || awk -v branch="$branch" '$2 == branch { print $1 }' .git/packed-refs || true)
    export HOWDAH_COMMIT
fi
cargo rustc --release --locked --bin howdah -- "$@"
cp target/release/howdah "$programs/"
rustc --edition 2024 -C opt-level=s -C panic=abort -C lto=fat -C strip=symbols -C target-feature=+crt-static \
    docker/own-volume.rs -o "$programs/own-volume"
rm -r target
