#!/bin/bash
# python.sh [NAME…]: installs test dependencies under target/, mostly from the Python package index. Without arguments it installs all of them:
#   patroni          the Patroni that the suite `interop` runs beside Howdah
#   testcontainers   for the suite `e2e`
#   linters          ruff and mypy, for tests/support/lint/scripts.sh
#   s3               an S3 server, for the suite `agent`
#   drivers          Python's drivers and an application's schema, for the suites `agent` and `e2e`
#   other-drivers    those of Java, Node and Go
#
# It uses the system's Python, because the members run as another user, who may be unable to read one in a home directory.
set -eu
cd "$(dirname "$0")/../../.."

chosen=" ${*:-patroni testcontainers s3 drivers other-drivers linters} "

# fetch PLACE PACKAGE…: installs the packages into a virtual environment, unless they are already there or PLACE was not selected.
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
# The Rust version of testcontainers comes from cargo's registry.
case $chosen in
    *" testcontainers "*) cargo build --quiet --locked --manifest-path tests/support/testcontainers/Cargo.toml --target-dir target/interop/rust ;;
esac
fetch linters ruff mypy
fetch s3 'moto==5.*' flask flask-cors py-partiql-parser PyYAML
fetch drivers 'SQLAlchemy==2.1.*' 'psycopg[binary]==3.*' 'psycopg-pool>=3.3' asyncpg pg8000 'Django==5.*' dj-database-url 'procrastinate==3.10.*'
case $chosen in *" other-drivers "*) tests/support/install/drivers.sh ;; esac
