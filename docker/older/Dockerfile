# Adds the binaries of an older PostgreSQL major version to an image, for `patronictl upgrade`. image.sh builds it.
#
# The binaries come from another Debian release, and run with the newer image's C library. Any other library that they load is copied too, unless the
# newer image has one of the same name.
ARG OLDER
ARG NEWER
FROM ${OLDER} AS older
USER 0
RUN set -eu; \
    place=/older/usr/lib/postgresql/$PG_MAJOR; \
    mkdir -p "$place" /older/usr/share/postgresql /older/libraries; \
    cp -a "/usr/lib/postgresql/$PG_MAJOR/." "$place/"; \
    cp -a "/usr/share/postgresql/$PG_MAJOR" /older/usr/share/postgresql/; \
    # A server that is about to be upgraded does not need JIT, and the LLVM library is larger than everything else together.
    rm -rf "$place"/lib/bitcode "$place"/lib/llvmjit*; \
    find "$place" -type f -exec ldd {} + 2>/dev/null | sed -n 's/.* => \(\/[^ ]*\) .*/\1/p' | sort -u | xargs cp -L -t /older/libraries/

FROM ${NEWER} AS newer
USER 0
COPY --from=older /older /older
RUN set -eu; \
    folder=$(basename "$(dirname "$(ldconfig -p | sed -n 's/.*libpq\.so\.5 .* => //p' | head -n 1)")"); \
    mkdir -p "/older/usr/lib/$folder"; \
    for library in /older/libraries/*; do \
        [ -e "/usr/lib/$folder/${library##*/}" ] || mv "$library" "/older/usr/lib/$folder/"; \
    done; \
    rm -r /older/libraries

FROM ${NEWER}
COPY --from=newer /older /
# Fail the build here if a library is missing.
RUN set -eu; for programs in /usr/lib/postgresql/*/bin; do "$programs/postgres" --version; "$programs/pg_dump" --version; done
