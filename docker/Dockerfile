# PostgreSQL and Howdah, nothing else. Built by `make image`, which puts the binary beside this file.
# Works with the classic builder, which makes a container for every line: all but the program comes first and is built once.
ARG BASE=debian:trixie-slim
FROM ${BASE} AS postgresql

ARG PG_MAJOR=17

# The user has the same number on every base, so that a volume can move between them.
RUN set -eu; \
    groupadd --system --gid 999 postgres; \
    useradd --system --uid 999 --gid 999 --home-dir /var/lib/postgresql --shell /bin/sh postgres; \
    export DEBIAN_FRONTEND=noninteractive; \
    apt-get update -qq; \
    apt-get install -y -qq --no-install-recommends postgresql-common >/dev/null; \
    sed -i 's/^#\?create_main_cluster.*/create_main_cluster = false/' /etc/postgresql-common/createcluster.conf; \
    # Scripts for a new cluster may be packed, and volumes of the image postgres want its locale.
    apt-get install -y -qq --no-install-recommends "postgresql-$PG_MAJOR" libnss-wrapper ca-certificates locales libcap2-bin pgbackrest pgbouncer xz-utils zstd >/dev/null; \
    localedef -i en_US -c -f UTF-8 en_US.UTF-8; \
    # The extensions that people ask for first, as far as this Debian has them for this major.
    for name in pgvector cron pgaudit repack wal2json hypopg; do \
        package=postgresql-$PG_MAJOR-$name; \
        ! apt-cache show "$package" >/dev/null 2>&1 || echo "$package"; \
    done | xargs apt-get install -y -qq --no-install-recommends >/dev/null; \
    # This one's package brings Python for scripts that the extension does not need.
    if apt-cache show "postgresql-$PG_MAJOR-partman" >/dev/null 2>&1; then \
        cd /tmp; \
        apt-get download -qq "postgresql-$PG_MAJOR-partman" 2>/dev/null; \
        dpkg-deb -x postgresql-*-partman_*.deb /; \
        cd /; \
    fi; \
    apt-get clean; \
    rm -rf /var/lib/apt/lists/* /var/cache/* /var/log/* /tmp/* /var/lib/postgresql /usr/share/doc /usr/share/man; \
    # Any user may run this image: the volume is open to all, the data directory in it belongs to whoever made it.
    install -d -o postgres -g postgres -m 1777 /var/lib/postgresql /backups; \
    # Sockets live in memory that is writable even where nothing else is, and that a tmpfs on /run does not hide.
    rm -rf /run/postgresql /var/run; \
    mkdir /var/run; \
    ln -s /dev/shm/postgresql /var/run/postgresql; \
    ln -s /dev/shm/postgresql /run/postgresql; \
    mkdir /docker-entrypoint-initdb.d; \
    for name in patroni patronictl patroni_raft_controller patroni_aws patroni_barman patroni_wale_restore docker-entrypoint.sh; do ln -s howdah "/usr/local/bin/$name"; done

# A named volume takes its owner from the directory that it covers, so one for the data needs no privilege. Another user can remove the empty
# directory and make its own.
RUN chmod 0777 /var/lib/postgresql && install -d -o postgres -g postgres -m 1777 /var/lib/postgresql/data

ENV PATH=/usr/lib/postgresql/${PG_MAJOR}/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin \
    LANG=C.UTF-8 \
    HOME=/var/lib/postgresql \
    # Tells the daemon that it is in this image, also where another program is PID 1.
    HOWDAH_CONTAINER=yes \
    # For images that are made from this one.
    PG_MAJOR=${PG_MAJOR} \
    # Behind whatever a configuration file says.
    PGDATA=/var/lib/postgresql/data

# The version and the revision are given by image.sh.
LABEL org.opencontainers.image.title="howdah" \
      org.opencontainers.image.description="PostgreSQL ${PG_MAJOR} with high availability in one binary that speaks Patroni's contract" \
      org.opencontainers.image.licenses="MIT OR Apache-2.0"

VOLUME /var/lib/postgresql
# Some wait for every port that is named here: the REST API and the embedded store are not for clients.
EXPOSE 5432
USER 999:999
WORKDIR /var/lib/postgresql
STOPSIGNAL SIGTERM
ENTRYPOINT ["docker-entrypoint.sh"]
CMD ["patroni"]

FROM postgresql
COPY howdah own-volume /usr/local/bin/
# A binary for another C library fails here, and says so.
RUN ["/bin/sh", "-c", "howdah --version"]
USER 0
# What images made from `postgres` find there, besides the program.
COPY docker-entrypoint.sh docker-ensure-initdb.sh gosu /tmp/official/
RUN set -eu; \
    /sbin/setcap cap_chown+ep /usr/local/bin/own-volume; \
    rm -f /usr/local/bin/docker-entrypoint.sh; \
    mv /tmp/official/* /usr/local/bin/; \
    rmdir /tmp/official; \
    install -d -o postgres -g postgres -m 1777 /var/log/postgresql; \
    cd /usr/share/postgresql; \
    sed "s/^#listen_addresses = 'localhost'/listen_addresses = '*'/" "$PG_MAJOR/postgresql.conf.sample" >postgresql.conf.sample; \
    ln -sf ../postgresql.conf.sample "$PG_MAJOR/postgresql.conf.sample"
USER 999:999
# A check waits for the start, which may be the copy of a large cluster, and then goes on looking for a minute: see src/healthcheck.rs.
HEALTHCHECK --interval=1s --timeout=75s --start-period=24h --retries=3 CMD ["howdah", "healthcheck", "--watch"]
ARG PG_VERSION
ENV PG_VERSION=${PG_VERSION}
