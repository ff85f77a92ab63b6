#!/bin/sh
# Prints a directory with Debian 11's C library. A binary that is linked against it runs on any Linux with glibc 2.31 or later, whatever the build
# machine has. With HOWDAH_GLIBC=none it prints nothing, and the binary needs the build machine's glibc or a later one.
#
# Only the linker uses the library (build.rs). The first call unpacks three packages in a container of the base image, which takes 13 MB and about ten
# seconds.
set -eu
cd "$(dirname "$0")/.."
kept=$PWD/target/glibc

[ "${HOWDAH_GLIBC:-}" != none ] || exit 0
if [ -d "$kept" ]; then echo "$kept"; exit 0; fi

give_up() {
    echo "glibc.sh: $1, so there is no C library of Debian 11 to link against" >&2
    echo "glibc.sh: HOWDAH_GLIBC=none builds without it: that binary needs this machine's glibc or a later one" >&2
    exit 1
}
command -v docker >/dev/null || give_up "Docker is not installed"
mkdir -p target
new=$(mktemp -d "$kept.XXXXXX")
trap 'rm -rf "$new"' EXIT

echo "glibc.sh: taking the C library of Debian 11 to link against" >&2
base=$(docker/base.sh trixie) || give_up "there is no base image"
docker run --rm -i "$base" sh -s >"$new/tar" 2>"$new/log" <<'INSIDE' || { tail -n 3 "$new/log" >&2; give_up "Debian's packages could not be had"; }
set -eu
find /etc/apt/sources.list* -type f -exec sed -i 's/trixie/bullseye/g' {} +
apt-get -o Acquire::Retries=3 update -qq >&2
cd /tmp
# Use an empty status file, or apt would look for the installed version of each package.
apt-get -o Dir::State::status=/dev/null -o Acquire::Retries=3 download -qq libc6 libc6-dev libgcc-s1 >&2
for package in *.deb; do dpkg-deb -x "$package" old; done
mkdir link
cp -L old/lib/*/*.so.* old/usr/lib/*/*crt*.o old/usr/lib/*/libc_nonshared.a link/
cd link
for library in *.so.*; do ln -s "$library" "${library%.so.*}.so"; done
# libc.so is a linker script with absolute paths. Strip them, because here all files are in one directory.
rm libc.so
sed 's,/[^ ]*/,,g' ../old/usr/lib/*/libc.so >libc.so
tar -c .
INSIDE
mkdir "$new/link"
tar -x -f "$new/tar" -C "$new/link"
# If a concurrent call finished first, its result is just as good.
mv -T "$new/link" "$kept" 2>/dev/null || [ -d "$kept" ]
echo "$kept"
