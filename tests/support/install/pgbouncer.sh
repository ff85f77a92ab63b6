#!/bin/sh
# Prints a directory with a PgBouncer that supports prepared statements (1.21 or later). Debian 12's is too old, so this unpacks Debian 13's and runs
# it with its own C library. That takes 25 MB and about twenty seconds, once. It needs no root and changes nothing outside target/.
set -eu
cd "$(dirname "$0")/../../.."
kept=$PWD/target/pgbouncer

for place in "$kept" /usr/sbin /usr/bin; do
    if "$place/pgbouncer" --version 2>/dev/null | grep -qE '^PgBouncer (1\.(2[1-9]|[3-9][0-9])|[2-9])'; then
        echo "$place"
        exit 0
    fi
done
mkdir -p target
exec 9>target/pgbouncer.lock
flock 9
if [ -d "$kept" ]; then echo "$kept"; exit 0; fi

new=$(mktemp -d "$kept.XXXXXX")
trap 'rm -rf "$new"' EXIT
# The user that the tests run servers as must be able to run it too.
chmod 755 "$new"
mkdir -p "$new/apt/lists/partial" "$new/apt/archives/partial" "$new/apt/sources"
: >"$new/apt/status"
cp -r /etc/apt/sources.list.d/. "$new/apt/sources/"
[ ! -s /etc/apt/sources.list ] || cp /etc/apt/sources.list "$new/apt/sources/all.list"
find "$new/apt/sources" -type f -exec sed -i 's/bookworm/trixie/g' {} +
# Give apt its own package lists and an empty status file, so that it downloads all of PgBouncer's dependencies.
apt() {
    apt-get -qq -o Dir::Etc::sourcelist=/dev/null -o "Dir::Etc::sourceparts=$new/apt/sources" -o "Dir::State::lists=$new/apt/lists" \
        -o "Dir::State::status=$new/apt/status" -o "Dir::Cache=$new/apt" -o Debug::NoLocking=1 -o APT::Sandbox::User= "$@" >&2
}
apt update
apt install --yes --no-install-recommends --download-only pgbouncer
for package in libc6 libcares2 libevent-2.1 libpam0g libaudit1 libcap-ng0 libssl3 libzstd1 zlib1g libsystemd0 libcap2 pgbouncer; do
    for file in "$new/apt/archives/$package"*_*.deb; do dpkg-deb -x "$file" "$new"; done
done
rm -rf "$new/apt" "$new/usr/share" "$new/usr/lib/"*/gconv
cat >"$new/pgbouncer" <<'END'
#!/bin/sh
here=${0%/*}
for loader in "$here"/usr/lib/*/ld-linux*.so.*; do
    exec "$loader" --library-path "${loader%/*}" "$here/usr/sbin/pgbouncer" "$@"
done
END
chmod 755 "$new/pgbouncer"
"$new/pgbouncer" --version >&2
trap - EXIT
mv -T "$new" "$kept"
echo "$kept"
