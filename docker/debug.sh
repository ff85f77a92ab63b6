#!/bin/sh
# Compiles a debug build for the demo images. It has its checks on, and compiles in a fraction of the time of a release build.
#
# The binary is linked against the C library of the oldest Debian release, so that it runs in every image. Only the final link needs that library, so
# the rest is compiled while it is first downloaded.
set -eu
cd "$(dirname "$0")/.."
if [ ! -d target/glibc ]; then cargo build --locked --package howdah --lib & fi
older=$(docker/glibc.sh)
wait
exec cargo rustc --locked --package howdah --bin howdah -- -C strip=debuginfo ${older:+-C "link-arg=-B$older" -C "link-arg=-L$older"}
