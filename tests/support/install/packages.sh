#!/bin/bash
# packages.sh quick|loopback|containers: installs the Debian packages that those tests need. Without root, it names the ones that are missing.
set -eu
cd "$(dirname "$0")/../../.."
lacking=()

# need FILE PACKAGE: FILE is a path or a command.
need() {
    [ -e "$1" ] || command -v "$1" >/dev/null || lacking+=("$2")
}

need unshare util-linux
need /usr/lib/postgresql/15/bin/postgres postgresql-15
need etcd etcd-server
if [ "$1" != quick ]; then
    need /usr/lib/postgresql/15/lib/pg_cron.so postgresql-15-cron
    need pgbackrest pgbackrest
    need openssl openssl
    need xz xz-utils
    need ip iproute2
    # These two make a disk that hangs.
    need strace strace
    need /sbin/mkfs.ext4 e2fsprogs
    need javac default-jdk-headless
    need node nodejs
    need go golang-go
    need /usr/sbin/haproxy haproxy
    need vip-manager vip-manager
    need chromium chromium
    /usr/bin/python3 -c 'import ensurepip' 2>/dev/null || lacking+=(python3-venv)
fi
if [ "$1" = containers ]; then
    need docker docker.io
    docker compose version >/dev/null 2>&1 || need docker-compose docker-compose
    need mmdebstrap mmdebstrap
    need /usr/share/java/zookeeper.jar libzookeeper-java
    need tcpdump tcpdump
    need shellcheck shellcheck
    # It checks the units of the Debian package.
    need systemd-analyze systemd
fi

[ ${#lacking[@]} != 0 ] || exit 0
if [ "$(id -u)" != 0 ] || ! command -v apt-get >/dev/null; then
    echo "packages.sh: the tests need the Debian packages ${lacking[*]}. Install them, or run this as root on Debian 12." >&2
    exit 1
fi
if [ ! -e /etc/postgresql-common/createcluster.conf ]; then
    mkdir -p /etc/postgresql-common
    echo 'create_main_cluster = false' >/etc/postgresql-common/createcluster.conf
fi
echo "installing ${lacking[*]}"
docker/install.sh "${lacking[@]}"
