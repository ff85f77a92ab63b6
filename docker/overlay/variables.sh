#!/usr/bin/env bash
# variables.sh DIRECTORY: saves this image's variables in a script, `base-variables`, and a link to PostgreSQL's programs, `bin`.
# The script sets only variables that are empty or unset, so the container's own values win.
set -eu
server=$(command -v postgres) || { echo "BASE has no \`postgres\` in its PATH: use the official postgres image, or one derived from it" >&2; exit 1; }
mkdir -p "$1"
ln -s "${server%/*}" "$1/bin"
# shellcheck disable=SC2016  # the saved script expands the variables
for name in $(compgen -e); do
    case $name in
        # These describe the build. Docker passes its client's proxies, whose addresses may hold passwords.
        HOME | HOSTNAME | OLDPWD | PWD | SHLVL | _ | *_PROXY | *_proxy | OTEL_* | TRACEPARENT | TRACESTATE) ;;
        PATH) printf 'export PATH=$PATH:%q\n' "$PATH" ;;
        *) printf '[ -n "${%s:-}" ] || export %s=%q\n' "$name" "$name" "${!name}" ;;
    esac
done >"$1/base-variables"
