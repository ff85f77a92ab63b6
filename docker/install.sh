#!/bin/sh
# Installs Debian packages, as root: install.sh PACKAGE…
#
# A machine that is updating itself, as a fresh one does, holds apt's locks for minutes. This waits for them for up to ten minutes.
set -eu
export DEBIAN_FRONTEND=noninteractive LC_ALL=C
until_when=$(($(date +%s) + 600))
log=$(mktemp)
trap 'rm -f "$log"' EXIT

until { apt-get update -qq && apt-get install -y -qq --no-install-recommends "$@"; } >"$log" 2>&1; do
    if ! grep -qE 'Could not get lock|Unable to (acquire|lock)' "$log"; then
        tail -n 5 "$log" >&2
        echo "install.sh: cannot install $*" >&2
        exit 1
    fi
    if [ "$(date +%s)" -gt "$until_when" ]; then
        grep -E 'lock' "$log" | head -n 2 >&2
        echo "install.sh: another package manager has been at work for ten minutes; call again when it has ended" >&2
        exit 1
    fi
    [ -n "${waits:-}" ] || echo "install.sh: another package manager is at work: waiting for it" >&2
    waits=yes
    sleep 1
done
