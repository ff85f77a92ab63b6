#!/bin/sh
# Prints a directory with Prometheus' promtool. Installing Debian's package would start a server, so this only unpacks the one program, once, under
# target/. It needs no root.
set -eu
cd "$(dirname "$0")/../../.."
kept=$PWD/target/promtool

if program=$(command -v promtool); then
    dirname "$program"
    exit 0
fi
command -v apt-get >/dev/null || { echo "the tests need promtool, which comes with Prometheus: put it on the PATH" >&2; exit 1; }
mkdir -p target
exec 9>target/promtool.lock
flock 9
if [ -d "$kept" ]; then echo "$kept"; exit 0; fi

new=$(mktemp -d "$kept.XXXXXX")
trap 'rm -rf "$new"' EXIT
mkdir -p "$new/lists/partial" "$new/bin"
cd "$new"
# Give apt its own package lists, because a fresh machine has none and only root may fetch them.
apt() {
    apt-get -qq -o "Dir::State::lists=$new/lists" -o "Dir::Cache=$new" -o Debug::NoLocking=1 -o APT::Sandbox::User= "$@" >&2
}
apt update
# From Debian 13 on, promtool has a package of its own.
apt download promtool 2>/dev/null || apt download prometheus
dpkg-deb --fsys-tarfile ./*.deb | tar -x -C bin --strip-components=3 ./usr/bin/promtool
bin/promtool --version >&2
mv -T bin "$kept"
echo "$kept"
