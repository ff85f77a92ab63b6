# Puts Howdah on the official `postgres` image, or on any image derived from it (docs/postgres-image.md). Run this in the repository's root:
#   docker build -f docker/overlay/Dockerfile --build-arg BASE=postgres:16 -t howdah:pg16 .
ARG BASE=postgres:17
ARG RUST=rust:1-bookworm

# A checkout may have Windows' line ends, and any modes.
FROM ${RUST} AS source
USER 0
COPY . /source
RUN grep -rlIZ "$(printf '\r')" /source | xargs -0r sed -i 's/\r$//' && chmod -R 755 /source/docker

FROM source AS programs
# A static binary also runs on Alpine, and on a base whose C library is older than this stage's.
RUN ["sh", "/source/docker/compile.sh", "/programs", "-C", "target-feature=+crt-static"]

FROM ${BASE} AS base

# The last stage does not inherit the base's variables, so they are saved for the entry point.
FROM base AS variables
USER 0
COPY --from=source /source/docker/overlay/variables.sh /
RUN ["bash", "/variables.sh", "/saved"]

# The files are copied, because nothing else removes an inherited VOLUME. Up to version 17 the base has one on /var/lib/postgresql/data. It would hide
# that part of a volume on /var/lib/postgresql, and a recreated container would lose the data.
FROM scratch
COPY --from=base / /
COPY --from=variables /saved /usr/local/share/howdah
COPY --from=source /source/docker/overlay/install.sh /usr/local/share/howdah/
# More packages of the base's distribution, separated by spaces.
ARG PACKAGES
RUN ["/bin/sh", "/usr/local/share/howdah/install.sh"]

COPY --from=programs /programs /usr/local/bin
COPY --from=source /source/docker/docker-entrypoint.sh /source/docker/docker-ensure-initdb.sh /usr/local/bin/
# Fail the build here, with a clear error, if the binary does not run on this base.
RUN setcap cap_chown+ep /usr/local/bin/own-volume && howdah --version

# Everything below matches docker/Dockerfile. Without these two arguments, the entry point takes the base's values.
ARG PG_MAJOR
ARG PG_VERSION
ENV PATH=/usr/lib/postgresql/${PG_MAJOR:-base}/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin \
    LANG=C.UTF-8 \
    HOME=/var/lib/postgresql \
    HOWDAH_CONTAINER=yes \
    PG_MAJOR=${PG_MAJOR} \
    PG_VERSION=${PG_VERSION} \
    PGDATA=/var/lib/postgresql/data
LABEL org.opencontainers.image.title="howdah" \
      org.opencontainers.image.description="PostgreSQL with high availability in one binary that speaks Patroni's contract" \
      org.opencontainers.image.licenses="MIT OR Apache-2.0"
VOLUME /var/lib/postgresql
EXPOSE 5432
USER 999:999
WORKDIR /var/lib/postgresql
STOPSIGNAL SIGTERM
ENTRYPOINT ["docker-entrypoint.sh"]
CMD ["patroni"]
HEALTHCHECK --interval=1s --timeout=75s --start-period=24h --retries=3 CMD ["howdah", "healthcheck", "--watch"]
