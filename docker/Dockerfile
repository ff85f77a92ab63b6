# The Howdah image: PostgreSQL with common extensions, pgBackRest, PgBouncer and Howdah. `make image` supplies the binary. A build from the
# repository's root, as by `docker compose up`, compiles it. The first stage needs no binary, so it is built once.
ARG BASE=debian:trixie-slim
ARG RUST=rust:1-bookworm
FROM ${BASE} AS postgresql

ARG PG_MAJOR=17

# The user has the same ID on every base image, so that a volume can move between them.
RUN set -eu; \
    groupadd --system --gid 999 postgres; \
    useradd --system --uid 999 --gid 999 --home-dir /var/lib/postgresql --shell /bin/sh postgres; \
    export DEBIAN_FRONTEND=noninteractive; \
    # Init scripts may be compressed (xz, zstd), and volumes created by the official `postgres` image need its locale, en_US.UTF-8.
    # Health checks that were written for Patroni use curl.
    needed="postgresql-$PG_MAJOR libnss-wrapper ca-certificates curl locales libcap2-bin pgbackrest pgbouncer xz-utils zstd"; \
    # The most popular extensions, if this Debian release has them for this major version. Newer releases have separate packages for JIT, and for
    # the older names of time zones, which Java and browsers still send.
    optional() { \
        for package in tzdata-legacy $(printf "postgresql-$PG_MAJOR-%s " jit pgvector cron pgaudit repack wal2json hypopg); do \
            [ -z "$(apt-cache madison "$package")" ] || echo "$package"; \
        done; \
    }; \
    # Debian 11 has ended. Its mirrors list packages that they have dropped, and Debian's archive takes them over.
    if grep -qx VERSION_CODENAME=bullseye /etc/os-release \
        && ! { apt-get update -qq && apt-get install -y -qq --no-install-recommends --download-only $needed $(optional); }; then \
        sed -Ei 's,//(deb|security)\.,//archive.,' /etc/apt/sources.list; \
        echo 'Acquire::Check-Valid-Until "false";' >/etc/apt/apt.conf.d/archived; \
    fi; \
    apt-get update -qq; \
    apt-get install -y -qq --no-install-recommends postgresql-common >/dev/null; \
    sed -i 's/^#\?create_main_cluster.*/create_main_cluster = false/' /etc/postgresql-common/createcluster.conf; \
    apt-get install -y -qq --no-install-recommends $needed >/dev/null; \
    localedef -i en_US -c -f UTF-8 en_US.UTF-8; \
    # Slim images leave this link out, and the official image's line for adding a locale names it.
    mkdir -p /usr/share/locale; \
    ln -sf /etc/locale.alias /usr/share/locale/locale.alias; \
    optional | xargs apt-get install -y -qq --no-install-recommends >/dev/null; \
    # Unpack pg_partman instead of installing it. Its package depends on Python, for scripts that the extension does not need.
    if apt-cache show "postgresql-$PG_MAJOR-partman" >/dev/null 2>&1; then \
        cd /tmp; \
        apt-get download -qq "postgresql-$PG_MAJOR-partman" 2>/dev/null; \
        dpkg-deb -x postgresql-*-partman_*.deb /; \
        cd /; \
    fi; \
    apt-get clean; \
    rm -rf /var/lib/apt/lists/* /var/cache/* /var/log/* /tmp/* /var/lib/postgresql /usr/share/man; \
    find /usr/share/doc -type f ! -name copyright -delete; \
    # Any user may run this image, so the volume is world-writable. The data directory in it belongs to the user who creates it.
    install -d -o postgres -g postgres -m 1777 /var/lib/postgresql /backups; \
    # A tmpfs on /run does not hide this directory. If the root file system is read-only, the socket is in /dev/shm, and clients follow the link.
    rm -rf /run/postgresql /var/run; \
    mkdir /var/run; \
    install -d -o postgres -g postgres -m 0777 /var/run/postgresql; \
    ln -s /dev/shm/postgresql/.s.PGSQL.5432 /var/run/postgresql/; \
    ln -s /var/run/postgresql /run/postgresql; \
    mkdir /docker-entrypoint-initdb.d; \
    for name in patroni patronictl patroni_raft_controller patroni_aws patroni_barman patroni_wale_restore docker-entrypoint.sh; do ln -s howdah "/usr/local/bin/$name"; done

# A named volume takes its owner from the directory that it is mounted on, so with this placeholder a data volume needs no privileges. Any other user
# can remove the empty directory and create their own.
RUN chmod 0777 /var/lib/postgresql && install -d -o postgres -g postgres -m 1777 /var/lib/postgresql/data

ENV PATH=/usr/lib/postgresql/${PG_MAJOR}/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin \
    LANG=C.UTF-8 \
    HOME=/var/lib/postgresql \
    # Tells the daemon that it runs in this image, even if another program is PID 1.
    HOWDAH_CONTAINER=yes \
    # For images that are derived from this one.
    PG_MAJOR=${PG_MAJOR} \
    # A data directory in the configuration takes precedence over this default.
    PGDATA=/var/lib/postgresql/data

# image.sh adds the version and revision labels.
LABEL org.opencontainers.image.title="howdah" \
      org.opencontainers.image.description="PostgreSQL ${PG_MAJOR} with high availability in one binary that speaks Patroni's contract" \
      org.opencontainers.image.licenses="MIT OR Apache-2.0"

VOLUME /var/lib/postgresql
# Some tools wait for every exposed port. The ports of the REST API and the embedded store are not for clients, so they are left out.
EXPOSE 5432
USER 999:999
WORKDIR /var/lib/postgresql
STOPSIGNAL SIGTERM
ENTRYPOINT ["docker-entrypoint.sh"]
CMD ["patroni"]

# A checkout may have Windows' line ends, and any modes.
FROM ${RUST} AS source
USER 0
COPY . /source
RUN grep -rlIZ "$(printf '\r')" /source | xargs -0r sed -i 's/\r$//' && chmod -R 755 /source/docker

FROM source AS programs
RUN ["sh", "/source/docker/compile.sh", "/programs"]

FROM postgresql
COPY --from=programs /programs /usr/local/bin/
# Fail the build here, with a clear error, if the binary needs a different C library.
RUN ["/bin/sh", "-c", "howdah --version"]
USER 0
# The scripts that images derived from the official `postgres` image expect.
COPY --from=source /source/docker/docker-entrypoint.sh /source/docker/docker-ensure-initdb.sh /source/docker/gosu /source/docker/pg_isready /tmp/official/
RUN set -eu; \
    /sbin/setcap cap_chown+ep /usr/local/bin/own-volume; \
    rm -f /usr/local/bin/docker-entrypoint.sh; \
    install -D "/usr/lib/postgresql/$PG_MAJOR/bin/pg_isready" /usr/libexec/pg_isready; \
    mv /tmp/official/pg_isready "/usr/lib/postgresql/$PG_MAJOR/bin/"; \
    mv /tmp/official/* /usr/local/bin/; \
    rmdir /tmp/official; \
    # Entry scripts name the paths of Debian's Patroni, and of older official images.
    ln -s /usr/local/bin/patroni /usr/local/bin/patronictl /usr/bin/; \
    ln -s /usr/local/bin/docker-entrypoint.sh /; \
    # The kernel drops a signal that PID 1 neither handles nor blocks, so an early `docker stop` would be lost (src/support/stop_signals.rs).
    sed -i '1s,.*,#!/usr/bin/env -S --block-signal=TERM --block-signal=INT --block-signal=QUIT bash,' /usr/local/bin/docker-entrypoint.sh; \
    install -d -o postgres -g postgres -m 1777 /var/log/postgresql; \
    cd /usr/share/postgresql; \
    sed "s/^#listen_addresses = 'localhost'/listen_addresses = '*'/" "$PG_MAJOR/postgresql.conf.sample" >postgresql.conf.sample; \
    ln -sf ../postgresql.conf.sample "$PG_MAJOR/postgresql.conf.sample"
USER 999:999
# The start period is long because a start may have to copy a large cluster. Each check polls for up to a minute: see src/commands/healthcheck.rs.
HEALTHCHECK --interval=1s --timeout=75s --start-period=24h --retries=3 CMD ["howdah", "healthcheck", "--watch"]
ARG PG_VERSION
ENV PG_VERSION=${PG_VERSION}
