#!/usr/bin/env bash
# The image's entry point. It starts a member, and takes the same arguments as the official `postgres` image (src/entrypoint.rs).
#
# When sourced, it defines the functions of that image's script, for derived images. `_main` starts a member. The other functions work on a plain
# PostgreSQL, so a script that ends with `exec postgres` runs without Howdah.
set -Eeo pipefail

# An image built by docker/overlay/Dockerfile keeps its base's variables in this file.
# shellcheck disable=SC1091  # the build writes the file
if [ -e /usr/local/share/howdah/base-variables ]; then . /usr/local/share/howdah/base-variables; fi

# Tools such as initdb must own the data directory, and the image's empty one belongs to user 999.
if [ "$EUID" != 0 ] && [ -k /var/lib/postgresql/data ] && [ ! -O /var/lib/postgresql/data ]; then rmdir /var/lib/postgresql/data 2>/dev/null || :; fi

_main() {
    exec -a docker-entrypoint.sh /usr/local/bin/howdah "$@"
}

# file_env NAME [DEFAULT]: exports NAME with its current value, or else the contents of the file named by NAME_FILE, or else the default.
file_env() {
    local name=$1 file=$1_FILE text=${2:-}
    if [ -n "${!name:-}" ] && [ -n "${!file:-}" ]; then
        echo "$name and $file are both set: take one of them away" >&2
        exit 1
    fi
    if [ -n "${!name:-}" ]; then
        text=${!name}
    elif [ -n "${!file:-}" ]; then
        text=$(<"${!file}")
    fi
    export "$name=$text"
    unset "$file"
}

docker_setup_env() {
    file_env POSTGRES_PASSWORD
    file_env POSTGRES_USER postgres
    file_env POSTGRES_DB "$POSTGRES_USER"
    file_env POSTGRES_INITDB_ARGS
    : "${POSTGRES_HOST_AUTH_METHOD:=}"
    DATABASE_ALREADY_EXISTS=
    if [ -s "$PGDATA/PG_VERSION" ]; then DATABASE_ALREADY_EXISTS=true; fi
}

docker_create_db_directories() {
    mkdir -p "$PGDATA"
    chmod 700 "$PGDATA" || :
    local others=(/var/run/postgresql ${POSTGRES_INITDB_WALDIR:+"$POSTGRES_INITDB_WALDIR"})
    mkdir -p "${others[@]}"
    if [ "$(id -u)" = 0 ]; then find "$PGDATA" "${others[@]}" \! -user postgres -exec chown postgres '{}' +; fi
}

docker_verify_minimum_env() {
    if [ -z "$POSTGRES_PASSWORD" ] && [ "$POSTGRES_HOST_AUTH_METHOD" != trust ]; then
        echo "POSTGRES_PASSWORD is required: the password of the superuser" >&2
        exit 1
    fi
}

# Any arguments are passed on to initdb.
docker_init_database_dir() {
    local directory=()
    if [ -n "${POSTGRES_INITDB_WALDIR:-}" ]; then directory=(--waldir "$POSTGRES_INITDB_WALDIR"); fi
    # `eval` splits POSTGRES_INITDB_ARGS as a shell would, including quotes.
    eval 'initdb --username="$POSTGRES_USER" --pwfile=<(printf "%s\n" "$POSTGRES_PASSWORD") "${directory[@]}" '"$POSTGRES_INITDB_ARGS"' "$@"'
}

# Takes the server's arguments, because they may set password_encryption.
pg_setup_hba_conf() {
    if [ "${1:-}" = postgres ]; then shift; fi
    local method=${POSTGRES_HOST_AUTH_METHOD:-$(postgres -C password_encryption "$@")}
    printf '\nhost all all all %s\n' "$method" >>"$PGDATA/pg_hba.conf"
}

# Starts a server that listens only on its Unix socket.
docker_temp_server_start() {
    if [ "${1:-}" = postgres ]; then shift; fi
    PGUSER=${PGUSER:-$POSTGRES_USER} pg_ctl -D "$PGDATA" -o "$(printf '%q ' "$@" -c listen_addresses= -p "${PGPORT:-5432}")" -w start
}

docker_temp_server_stop() {
    PGUSER=${PGUSER:-postgres} pg_ctl -D "$PGDATA" -m fast -w stop
}

docker_process_sql() {
    local database=()
    if [ -n "$POSTGRES_DB" ]; then database=(--dbname "$POSTGRES_DB"); fi
    PGHOST='' PGHOSTADDR='' psql -v ON_ERROR_STOP=1 --username "$POSTGRES_USER" --no-password --no-psqlrc "${database[@]}" "$@"
}

docker_setup_db() {
    local there
    there=$(POSTGRES_DB='' docker_process_sql --dbname postgres --set db="$POSTGRES_DB" --tuples-only <<<"SELECT 1 FROM pg_database WHERE datname = :'db';")
    if [ -z "$there" ]; then
        POSTGRES_DB='' docker_process_sql --dbname postgres --set db="$POSTGRES_DB" <<<'CREATE DATABASE :"db";'
    fi
}

docker_process_init_files() {
    local psql=(docker_process_sql) file
    for file; do
        case $file in
            *.sh)
                echo "$0: running $file"
                # shellcheck disable=SC1090  # the user supplies the file
                if [ -x "$file" ]; then "$file"; else . "$file"; fi ;;
            *.sql) echo "$0: running $file"; docker_process_sql -f "$file" ;;
            *.sql.gz) echo "$0: running $file"; gunzip -c "$file" | docker_process_sql ;;
            *.sql.xz) echo "$0: running $file"; xzcat "$file" | docker_process_sql ;;
            *.sql.zst) echo "$0: running $file"; zstd -dc "$file" | docker_process_sql ;;
            *) echo "$0: ignoring $file" ;;
        esac
    done
}

# Succeeds if these arguments make `postgres` print something and exit.
_pg_want_help() {
    local word
    for word; do
        case $word in -'?' | --help | --describe-config | -V | --version) return 0 ;; esac
    done
    return 1
}

_is_sourced() {
    [ "${#FUNCNAME[@]}" -ge 2 ] && [ "${FUNCNAME[0]}" = _is_sourced ] && [ "${FUNCNAME[1]}" = source ]
}

if ! _is_sourced; then _main "$@"; fi
