#!/bin/sh
# base.sh [trixie|bullseye|bookworm|forky|experimental|rust]: makes sure that a base image exists, and prints its name.
# All other output goes to standard error.
#
# It uses a local image if there is one, and otherwise tries `docker pull`. If no registry answers in time, it builds an equivalent image from
# Debian's packages with mmdebstrap, which needs root and downloads about 40 MB.
#
# `experimental` is Debian unstable with PostgreSQL from the experimental suite. No registry has such an image.
# `rust` compiles Howdah. Without a registry, it gets this machine's toolchain and certificate authorities.
set -eu

suite=${1:-trixie}
official="debian:$suite-slim"
ours="howdah-base:$suite"

say() { echo "base.sh: $*" >&2; }

case $suite in
    trixie|bullseye|bookworm|forky) ;;
    experimental) official=$ours ;;
    rust) official=rust:1-bookworm ;;
    *) say "no such Debian release here: $suite (trixie, bullseye, bookworm, forky and experimental are known)"; exit 64 ;;
esac

for image in "$official" "$ours"; do
    if docker image inspect "$image" >/dev/null 2>&1; then
        echo "$image"
        exit 0
    fi
done

if [ "$official" != "$ours" ]; then
    say "$official is not here yet: asking the registry"
    if timeout "${PULL_TIMEOUT:-120}" docker pull --quiet "$official" >&2 2>/dev/null; then
        echo "$official"
        exit 0
    fi
    say "no registry answers"
fi

if [ "$suite" = rust ]; then
    base=$("$0" bookworm)
    context=$(mktemp -d "${TMPDIR:-/tmp}/howdah-base.XXXXXX")
    trap 'rm -rf "$context"' EXIT
    toolchain=$(rustc --print sysroot)
    cp -R "$toolchain/bin" "$toolchain/lib" /etc/ssl/certs/ca-certificates.crt "$context/"
    cat >"$context/Dockerfile" <<END
FROM $base
RUN apt-get update -qq && apt-get install -y -qq --no-install-recommends gcc libc6-dev >/dev/null
COPY . /usr/local/
ENV CARGO_HTTP_CAINFO=/usr/local/ca-certificates.crt
END
    docker build --quiet -t "$ours" "$context" >&2
    echo "$ours"
    exit 0
fi

say "building $ours from Debian's packages (a minute)"
if [ "$(id -u)" != 0 ]; then
    say "that needs root: run 'sudo docker/base.sh $suite' once, or 'docker load' an image named $official"
    exit 1
fi
if ! command -v mmdebstrap >/dev/null; then
    say "installing mmdebstrap"
    "$(dirname "$0")/install.sh" mmdebstrap
fi

# The lock keeps concurrent calls from building the same image twice.
exec 9>"/tmp/howdah-base-$suite.lock"
flock 9
if docker image inspect "$ours" >/dev/null 2>&1; then
    echo "$ours"
    exit 0
fi

work=$(mktemp -d "${TMPDIR:-/tmp}/howdah-base.XXXXXX")
trap 'rm -rf "$work"' EXIT
chmod 755 "$work"
# Leave out the same files as the official slim images. Licences are kept.
cat >"$work/slim" <<'END'
path-exclude /usr/share/doc/*
path-include /usr/share/doc/*/copyright
path-exclude /usr/share/man/*
path-exclude /usr/share/locale/*
path-exclude /usr/share/info/*
path-exclude /usr/share/lintian/*
# An image is either built completely or discarded, so dpkg need not sync files.
force-unsafe-io
END
cat >"$work/finish" <<'END'
#!/bin/sh
set -eu
cp "${0%/*}/slim" "$1/etc/dpkg/dpkg.cfg.d/"
cd "$1/usr/share"
find doc -type f ! -name copyright -delete
find doc -depth -type d -empty -delete
rm -rf man/* locale/* info/* lintian/* "$1"/var/log/*
END
if [ "$suite" = experimental ]; then
    # apt installs nothing from experimental unless it is pinned.
    cat >>"$work/finish" <<'END'
cd "$1/etc/apt"
sed -n 's/ sid / experimental /p' sources.list >sources.list.d/experimental.list
printf 'Package: libpq5 postgresql*\nPin: release a=experimental\nPin-Priority: 500\n' >preferences.d/postgresql
END
fi
chmod 755 "$work/finish"
# Collect the options for mmdebstrap. It uses its default mirrors unless DEBIAN_MIRROR is set.
set -- --variant=minbase --customize-hook="$work/finish" --aptopt='APT::Install-Recommends "false"' --aptopt='Acquire::Languages "none"'
case $suite in
    # Merge /usr at once. Otherwise the usrmerge package is installed to do it, and pulls in Perl.
    bookworm) set -- "$@" --hook-dir=/usr/share/mmdebstrap/hooks/merged-usr --include=usr-is-merged ;;
    # The indexes of unreleased suites expire quickly. Accept a mirror that is a few days behind.
    forky | experimental) set -- "$@" --aptopt='Acquire::Check-Valid-Until "false"' ;;
esac
if [ "$suite" = experimental ]; then
    set -- "$@" sid "$work/system.tar" ${DEBIAN_MIRROR:+"deb $DEBIAN_MIRROR sid main"}
elif [ -z "${DEBIAN_MIRROR:-}" ]; then
    set -- "$@" "$suite" "$work/system.tar"
else
    set -- "$@" "$suite" "$work/system.tar" "deb $DEBIAN_MIRROR $suite main" "deb $DEBIAN_MIRROR $suite-updates main" \
        "deb ${DEBIAN_SECURITY_MIRROR:-$DEBIAN_MIRROR-security} $suite-security main"
fi
if ! mmdebstrap "$@" >"$work.log" 2>&1; then
    tail -5 "$work.log" >&2
    say "mmdebstrap failed; the whole log is $work.log"
    exit 1
fi
rm -f "$work.log"

docker import --change 'CMD ["bash"]' "$work/system.tar" "$ours" >/dev/null
say "built $ours"
echo "$ours"
