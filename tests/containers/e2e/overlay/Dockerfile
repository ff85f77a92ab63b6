# Stands in for an image derived from the official `postgres` image, so that the test needs no registry. The context is a PostgreSQL from conda-forge.
# It has the Debian variant's paths and volume, and the Alpine variant's user ID.
ARG BASE
FROM ${BASE}
RUN set -eu; \
    groupadd --system --gid 70 postgres; \
    useradd --system --uid 70 --gid 70 --home-dir /var/lib/postgresql --shell /bin/sh postgres; \
    apt-get update -qq; \
    DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends locales >/dev/null; \
    rm -rf /var/lib/apt/lists/*; \
    localedef -i en_US -c -f UTF-8 en_US.UTF-8; \
    install -d -o postgres -g postgres -m 1777 /var/lib/postgresql /var/lib/postgresql/data /var/run/postgresql; \
    printf '#!/bin/sh\nexit 1\n' >/usr/local/bin/docker-entrypoint.sh; \
    chmod 755 /usr/local/bin/docker-entrypoint.sh
COPY . /usr/lib/postgresql/16
ARG PREFIX
RUN set -eu; \
    # These programs look for time zones where they were installed, and keep their socket in /tmp unless told otherwise.
    mkdir -p "${PREFIX%/*}"; \
    ln -s /usr/lib/postgresql/16 "$PREFIX"; \
    sample=$(find /usr/lib/postgresql/16/share -name postgresql.conf.sample); \
    echo "unix_socket_directories = '/var/run/postgresql'" >>"$sample"; \
    # TimescaleDB's image preloads its library this way. It and PostGIS's image create their extensions in an init script.
    echo "shared_preload_libraries = 'auto_explain'" >>"$sample"; \
    mkdir /docker-entrypoint-initdb.d; \
    echo '"${psql[@]}" -c "CREATE EXTENSION hstore; CREATE TABLE base AS SELECT \$\$$PG_MAJOR, $OF_THE_BASE, $REPLACED\$\$ AS said"' \
        >/docker-entrypoint-initdb.d/10-extension.sh; \
    install -o postgres -g postgres -m 600 /dev/null /etc/private
ENV PATH=$PATH:/usr/lib/postgresql/16/bin LANG=en_US.utf8 PG_MAJOR=16 PG_VERSION=16.0 PGDATA=/var/lib/postgresql/data \
    OF_THE_BASE="it's kept" REPLACED=old
VOLUME /var/lib/postgresql/data
ENTRYPOINT ["docker-entrypoint.sh"]
STOPSIGNAL SIGINT
EXPOSE 5432
CMD ["postgres"]
