#!/usr/bin/env bash
# Initialises the cluster and runs its init scripts, unless it already exists, and then exits. This is for images that ship with their data, and for
# jobs that run before the server. It takes the same arguments as the entry point.
set -Eeo pipefail
if [ -s "$PGDATA/PG_VERSION" ]; then exit 0; fi
docker-entrypoint.sh "${@:-postgres}" &
member=$!
until howdah healthcheck readiness >/dev/null 2>&1; do
    if ! kill -0 "$member" 2>/dev/null; then
        wait "$member"
        exit 1
    fi
    sleep 0.2
done
kill "$member"
wait "$member"
