#!/bin/sh
# Builds an image:
#   image.sh howdah [TAG]       the Howdah image, from the release binary or BINARY
#   image.sh overlay TAG        the same binary on BASE, which is any image of the official `postgres` family
#   image.sh postgresql [TAG]   the first stage of the Howdah image, which can be built before the binary exists
#   image.sh NAME [TAG]         consul, control-plane, etcd, haproxy, kubelet, kubernetes, patroni or zookeeper, from Debian's packages
# PG_MAJOR selects the PostgreSQL version, and with it the Debian release. No release has 14 or 16, so those are overlays on the official image.
# So is 18 once Debian testing has dropped it. OVERLAY=yes or no overrides that choice.
# PG_OLDER="13 15" adds the binaries of older major versions, for `patronictl upgrade`. In place of a version, it may name a Howdah image.
set -eu
cd "$(dirname "$0")/.."
what=${1:-howdah}
major=${PG_MAJOR:-17}
suite=$(docker/suite.sh "$major")

# Succeeds if the suite's index was read, and lacks this major version. A mirror that is away must not change what an image is built on.
is_dropped() {
    # shellcheck disable=SC2016  # the container's shell expands the variable
    docker run --rm "$(docker/base.sh "$suite")" sh -c 'apt-get update -qq --error-on=any && [ -z "$(apt-cache madison "$0")" ]' "postgresql-$major" >/dev/null 2>&1
}

options='' overlay='' packages=${PACKAGES:-}
case $what in
    howdah | postgresql)
        case ${OVERLAY:-}:$major in
            yes:* | :14 | :16) overlay=yes ;;
            :18)
                if [ -z "${BASE:-}" ] && is_dropped; then
                    echo "image.sh: Debian testing has dropped PostgreSQL 18, so the image is built on the official postgres image" >&2
                    overlay=yes
                fi
                ;;
            :* | no:*) ;;
            *) echo "image.sh: OVERLAY=$OVERLAY is not known here: yes and no are" >&2; exit 64 ;;
        esac
        if [ -n "$overlay" ] && [ -z "${BASE:-}" ]; then
            # The official images are built on Debian's stable releases.
            [ "$major" -lt 18 ] || suite=trixie
            BASE=postgres:$major-$suite
            # The extensions that docker/Dockerfile installs.
            for name in pgvector cron pgaudit repack wal2json hypopg partman; do packages="$packages postgresql-$major-$name"; done
        fi
        ;;
    overlay)
        if [ -z "${BASE:-}" ] || [ -z "${2:-}" ]; then echo "usage: BASE=IMAGE image.sh overlay TAG" >&2; exit 64; fi
        overlay=yes
        ;;
    kubernetes)
        # bookworm is the last release with the source. Compiling takes minutes, so it yields the CPU to other containers, though not to the host's
        # own processes.
        suite=bookworm
        recipe=$(sha256sum docker/kubernetes/Dockerfile | cut -c 1-12)
        options="--cpu-shares=2 --shm-size=4g --label howdah.recipe=$recipe"
        # A label records what the image was built from. The build is too slow to rely on the builder's cache, which is lost when images are pruned.
        built=$(docker image inspect -f '{{index .Config.Labels "howdah.recipe"}}' "${2:-howdah-kubernetes}" 2>/dev/null || true)
        [ "$built" != "$recipe" ] || exit 0
        ;;
    patroni)
        docker/image.sh postgresql >/dev/null
        BASE=howdah-postgresql:$major
        ;;
    control-plane)
        docker/image.sh kubernetes
        suite=trixie
        ;;
    *) suite=trixie ;;
esac
base=${BASE:-$(docker/base.sh "$suite")}

# Prefer BuildKit, because the classic builder starts a container for every instruction and compares all its files. BuildKit needs a client with the
# buildx plugin, or one that predates plugins. That client may not be the first in PATH, so try each.
build() {
    for client in $(which -a docker); do
        if probe=$(printf 'FROM scratch\nLABEL howdah.probe=1\n' | DOCKER_BUILDKIT=1 "$client" build --quiet - 2>/dev/null); then
            docker image rm "$probe" >/dev/null 2>&1 || true
            DOCKER_BUILDKIT=1 "$client" build "$@"
            return
        fi
    done
    DOCKER_BUILDKIT=0 docker build "$@"
}

if [ "$what" = postgresql ] && [ -n "$overlay" ]; then
    printf 'FROM %s\n' "$base" | build --quiet -t "${2:-howdah-postgresql:$major}" -
    exit 0
fi
if [ "$what" = postgresql ]; then
    build --quiet --target postgresql --build-arg "BASE=$base" --build-arg "RUST=$base" --build-arg "PG_MAJOR=$major" -t "${2:-howdah-postgresql:$major}" - <docker/Dockerfile
    exit 0
fi

# A separate build context keeps the target directory from the builder, and the checkout's modes from the image.
context=$(mktemp -d "${TMPDIR:-/tmp}/howdah-image.XXXXXX")
trap 'rm -rf "$context"' EXIT
if [ "$what" != howdah ] && [ "$what" != overlay ]; then
    install -m 755 -t "$context" "docker/$what"/*
    # Only the classic builder supports these options.
    if [ -n "$options" ]; then build() { DOCKER_BUILDKIT=0 docker build "$@"; }; fi
    # shellcheck disable=SC2086  # empty options must expand to no argument
    build --quiet $options --build-arg "BASE=$base" -t "${2:-howdah-$what}" "$context"
    exit 0
fi

cp -R --parents docker/overlay docker/compile.sh docker/docker-entrypoint.sh docker/docker-ensure-initdb.sh docker/gosu docker/pg_isready "$context/"
cp "docker/${overlay:+overlay/}Dockerfile" "$context/"
cp "${BINARY:-target/release/howdah}" "$context/howdah"
# own-volume is a separate program, because changing a volume's owner is the only task that needs a capability.
rustc --edition 2024 -C opt-level=s -C panic=abort -C lto=fat -C strip=symbols -C target-feature=+crt-static \
    docker/own-volume.rs -o "$context/own-volume"
# Set fixed modes, because the builder's cache depends on a file's content and mode, not on its time.
chmod 755 "$context/howdah" "$context/own-volume"
# If the engine supports it, run the health check every second during the start period.
looks=--start-interval=1s
if probe=$(printf 'FROM scratch\nHEALTHCHECK %s CMD x\n' "$looks" | build --quiet - 2>/dev/null); then
    docker image rm "$probe" >/dev/null
    sed -i "s/^HEALTHCHECK /&$looks /" "$context/Dockerfile"
fi
version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -1)
revision=$(git rev-parse --short HEAD 2>/dev/null || echo unknown)
# Each major version has its own tag. The default version is also tagged `latest` at the end.
tag=${2:-howdah:pg$major}
set -- --build-arg "BASE=$base" --label "org.opencontainers.image.version=$version" --label "org.opencontainers.image.revision=$revision"
# The context holds the programs, so their stage needs only a shell, which the base has.
set -- "$@" --build-arg "RUST=$base"
[ -z "$overlay" ] || set -- "$@" --build-arg "PACKAGES=$packages"
if [ "$what" = howdah ]; then
    PG_MAJOR=$major BASE=$base OVERLAY=${overlay:-no} docker/image.sh postgresql >/dev/null
    # shellcheck disable=SC2016  # the container's shell and dpkg-query expand the variables
    package=$(docker run --rm --entrypoint sh "howdah-postgresql:$major" -c 'printenv PG_VERSION || dpkg-query -W -f "\${Version}" "postgresql-$PG_MAJOR"')
    set -- "$@" --build-arg "PG_MAJOR=$major" --build-arg "PG_VERSION=$package"
fi
build ${QUIET:+--quiet} "$@" -t "$tag" "$context"
set -- "$tag"
for older in ${PG_OLDER:-}; do
    case $older in
        [0-9][0-9])
            PG_MAJOR=$older BASE='' OVERLAY='' docker/image.sh postgresql >/dev/null
            older=howdah-postgresql:$older
            ;;
    esac
    build --quiet --build-arg "OLDER=$older" --build-arg "NEWER=$1" -t "$1" - <docker/older/Dockerfile >/dev/null
done
# The variant that starts as root, as the image `postgres` does (SECURITY.md).
printf 'FROM %s\nUSER 0:0\nENV HOME=/root\n' "$1" | build --quiet -t "$1-root" - >/dev/null
if [ "$1" = "howdah:pg$major" ]; then docker tag "$1" "$1-$version" && docker tag "$1-root" "$1-$version-root"; fi
if [ "$1" = howdah:pg17 ]; then docker tag "$1" howdah:latest && docker tag "$1-root" howdah:latest-root; fi
echo "built $1"
