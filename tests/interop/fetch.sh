#!/bin/bash
# Installs, below target/, what only the tests need, mostly from the Python package index: the Patroni that the tier `interop` runs beside
# ours, testcontainers for `e2e`, and a server that speaks S3 and clients
# in four languages for `agent`. Arguments: which of them; none: all.
#
# With the system's Python: the members run as another user, who may not see one in somebody's home.
set -eu
cd "$(dirname "$0")/../.."

chosen=" ${*:-patroni testcontainers s3 drivers} "

# fetch PLACE PACKAGE…: unless they are there, or nobody wants them.
fetch() {
    local place=target/interop/$1 wanted=${*:2}
    case $chosen in *" $1 "*) ;; *) return 0 ;; esac
    if [ -x "$place/bin/python" ] && [ "$(cat "$place/wanted" 2>/dev/null)" = "$wanted" ]; then return; fi
    rm -rf "$place"
    "$python" -m venv "$place"
    "$place/bin/pip" install --quiet --disable-pip-version-check "${@:2}"
    echo "$wanted" >"$place/wanted"
}

python=/usr/bin/python3
if ! "$python" -c 'import ensurepip' 2>/dev/null; then
    if [ "$(id -u)" != 0 ] || ! command -v apt-get >/dev/null; then
        echo "the tests need Python with venv: install the package python3-venv" >&2
        exit 1
    fi
    docker/install.sh python3-venv
fi
fetch patroni 'patroni[etcd3,psycopg3]==4.1.*'
fetch testcontainers 'testcontainers==4.*' 'psycopg[binary]==3.*'
# The library for Rust comes from that language's own index.
case $chosen in
    *" testcontainers "*) cargo build --quiet --locked --manifest-path tests/testcontainers/Cargo.toml --target-dir target/interop/rust ;;
esac
fetch s3 'moto==5.*' flask flask-cors py-partiql-parser PyYAML
fetch drivers 'SQLAlchemy==2.*' 'psycopg[binary]==3.*'
case $chosen in *" drivers "*) tests/agent/drivers/build.sh ;; esac
