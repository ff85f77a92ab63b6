#!/bin/sh
# glibc.sh [MAJOR]: prints a directory with Debian 11's C library. A binary that is linked against it runs on any Linux with glibc 2.31 or later,
# whatever the build machine has. If it prints nothing, the binary needs the build machine's glibc or a later one.
#
# It prints nothing with HOWDAH_GLIBC=none, and if the binary is only for the image of PostgreSQL MAJOR, whose glibc is at least this machine's.
#
# Only the linker uses the library (build.rs). The first call unpacks three packages in a container of the base image, which takes 13 MB and a few
# seconds.
set -eu
cd "$(dirname "$0")/.."
kept=$PWD/target/glibc

[ "${HOWDAH_GLIBC:-}" != none ] || exit 0
# Once the library is here it is always used, because a change of library compiles the program again.
if [ -d "$kept" ]; then echo "$kept"; exit 0; fi

# BASE replaces the image's Debian release with one of unknown age.
if [ -n "${1:-}" ] && [ -z "${BASE:-}" ]; then
    suite=$(docker/suite.sh "$1")
    case $suite in
        bullseye) image=2.31 ;;
        bookworm) image=2.36 ;;
        # Debian 13's. The later releases have at least that.
        *) image=2.41 ;;
    esac
    if host=$(getconf GNU_LIBC_VERSION 2>/dev/null) && printf '%s\n' "${host#glibc }" "$image" | sort -CV; then exit 0; fi
fi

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
# The packages are those of Debian 11's last point release. They are fetched by name and checksum, because indexes and their keys expire.
docker run --rm -i "$base" sh -s >"$new/tar" 2>"$new/log" <<'INSIDE' || { tail -n 3 "$new/log" >&2; give_up "Debian's packages could not be had"; }
set -eu
architecture=$(dpkg --print-architecture)
case $architecture in
    amd64) set -- 05f7264da867b37f4c5ce49266b558ea1e81e05a9464f623152fca70f3550282 e7f7b45d9c5cfcf37609f0b6efd3c645272c812144703af89dfd32218fcb0fd3 \
        e478f2709d8474165bb664de42e16950c391f30eaa55bc9b3573281d83a29daf ;;
    arm64) set -- baaa9aa184e2f21738c5819055e6740cc5b22f198e3f416e33f82b40ff6933d8 28d478134722dcd4b0bd2045a199301d18713bf95947b9fce66634e7aeacab2e \
        e2fcdb378d3c1ad1bcb64d4fb6b37aab44011152beca12a4944f435a2582df1f ;;
    armhf) set -- 2b8a57429fd1999ae15c144a09a37a2c37a02ec1c5a5e07eded65455934e3b08 df0dba727d08f98e4fc187fdad0ed2158b3c14507a1b765a03aec25e423fe151 \
        4cfff89c7f492090c5988298f9f9419d3464d294c43883800a2ed55676581d26 ;;
    i386) set -- 8198abd817cbcd615ce3207fb924317b53cc0b522bfe57d689757de13fe00d66 7d10b944894d2b6ccab08ccf51aae6cef6c5f5773f36696e6d9f34c21e0365b4 \
        0a52edec5d626f8d9acf1998248d276760aff3950f44a308d27d4a2a488fe18d ;;
    *) echo "glibc.sh has no checksums for $architecture" >&2; exit 1 ;;
esac
mirror=$(apt-get indextargets --no-release-info --format '$(RELEASE) $(REPO_URI)' | awk '$1 == "trixie" { print $2; exit }')
# Debian moves a release that has ended from its mirrors to its archive, under the same paths.
archive=$(echo "$mirror" | sed 's,//deb\.,//archive.,')
cd /tmp
for package in glibc/libc6_2.31-13+deb11u11 glibc/libc6-dev_2.31-13+deb11u11 gcc-10/libgcc-s1_10.2.1-6; do
    for place in "$mirror" "$archive"; do
        if /usr/lib/apt/apt-helper -o Acquire::Retries=3 download-file "${place}pool/main/g/${package}_$architecture.deb" "$1.deb" "SHA256:$1" >&2; then
            dpkg-deb -x "$1.deb" old
            shift
            continue 2
        fi
    done
    exit 1
done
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
