#!/bin/sh
# Gives an image of the `postgres` family the user, programs and directories of docker/Dockerfile. PACKAGES names more packages to install.
set -eu

# The user has the same ID in every Howdah image, so that a volume can move between them and the Kubernetes manifests fit. Alpine's is 70.
user=$(id -u postgres) group=$(id -g postgres)
if [ "$user:$group" != 999:999 ]; then
    sed -i 's/^\(postgres:[^:]*\):[0-9]*:[0-9]*:/\1:999:999:/' /etc/passwd
    sed -i 's/^\(postgres:[^:]*\):[0-9]*:/\1:999:/' /etc/group
    find / -xdev -user "$user" -exec chown -h 999 {} +
    find / -xdev -group "$group" -exec chgrp -h 999 {} +
fi

# shellcheck disable=SC2086  # a list
if command -v apt-get >/dev/null; then
    apt-get update -qq
    DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends \
        ca-certificates libcap2-bin libnss-wrapper pgbackrest pgbouncer ${PACKAGES:-} >/dev/null
    apt-get clean
    rm -rf /var/lib/apt/lists/*
elif command -v apk >/dev/null; then
    apk add --no-cache --quiet ca-certificates libcap pgbackrest pgbouncer ${PACKAGES:-}
else
    echo "BASE has neither apt-get nor apk, so pgBackRest and PgBouncer cannot be installed: use a base built on Debian, Ubuntu or Alpine" >&2
    exit 1
fi

# A Dockerfile cannot compute PATH, so it names this link.
mkdir -p /usr/lib/postgresql/base
mv /usr/local/share/howdah/bin /usr/lib/postgresql/base/

# docker/Dockerfile explains the modes and the links.
rm -rf /var/lib/postgresql /run/postgresql /var/run
install -d -o 999 -g 999 -m 0777 /var/lib/postgresql
install -d -o 999 -g 999 -m 1777 /var/lib/postgresql/data /backups /var/log/postgresql
mkdir -p /var/run /docker-entrypoint-initdb.d
install -d -o 999 -g 999 -m 0777 /var/run/postgresql
ln -s /dev/shm/postgresql/.s.PGSQL.5432 /var/run/postgresql/
ln -s /var/run/postgresql /run/postgresql
for name in patroni patronictl patroni_raft_controller patroni_aws patroni_barman patroni_wale_restore; do
    ln -sf howdah "/usr/local/bin/$name"
done
