#!/bin/sh
# gate.sh NAME PATH COMMAND…: PostgreSQL's archive_command, in the data directory. It runs COMMAND PATH if the agent allows that.
# The agent writes this script and the files that it reads.
name=$1 path=$2 here=${0%/*}
shift 2

# Newer shells compare by the locale, in which the dot of a history file's name does not count.
is_after() (
    LC_ALL=C
    # shellcheck disable=SC3012  # every shell has this operator
    [ "$1" ">" "$2" ]
)

# Reads lines with an inode and a path, and fails if a share has been mounted over one of them or taken away.
are_same_directories() {
    while read -r inode directory; do
        [ "$(stat -L -c %i "$directory" || echo 0)" = "$inode" ] || return 1
    done
}

# Reads the verdict from a file, and succeeds if it applies to this timeline.
read_verdict() {
    { { read -r verdict newest details && are_same_directories; } <"$here/$1"; } 2>/dev/null && ! is_after "$name" "$newest"
}

undecided() {
    verdict=hold details="this server is not known to be the primary of the cluster that owns the stanza"
}

if [ -n "${HOWDAH_SERVER_STOPPED:-}" ]; then
    read_verdict stopped.gate || undecided
elif read_verdict running.gate; then
    :
elif [ -e standby.signal ] || [ -e recovery.conf ]; then
    # With archive_mode = always, a standby offers what its leader has written.
    read_verdict standby.gate || verdict=archive details=
else
    # The agent decides within moments of a start or a promotion, and a failure would be logged and counted.
    tenths=0
    until read_verdict running.gate; do
        if [ $((tenths += 1)) -gt 300 ] || grep -qs '^stopping' postmaster.pid; then
            undecided
            break
        fi
        sleep 0.1
    done
fi

# hold COMMAND…: makes PostgreSQL keep the file.
hold() {
    # pgBackRest drops a queue that is too long before it looks for the stanza, and this one does not exist.
    if [ -n "${PGBACKREST_ARCHIVE_PUSH_QUEUE_MAX:-}" ] && "$1" "$2" "$3-howdah-held" --pg1-path="$PWD" --no-archive-async archive-push "$path" 2>/dev/null; then
        echo "$name is dropped, because more than PGBACKREST_ARCHIVE_PUSH_QUEUE_MAX is waiting: $details" >&2
        exit 0
    fi
    echo "$name is not archived: $details" >&2
    exit 1
}

case $verdict in
    archive) ;;
    discard) exit 0 ;;
    *) hold "$@" ;;
esac

# The archive has another history under these names. The first files are kept, because nothing else has their commits.
for range in $details; do
    if ! is_after "${range%-*}" "$name" && ! is_after "$name" "${range#*-}"; then
        set -- "$here"/forked/*
        if [ $# -ge 64 ] || ! { mkdir -p "$here/forked" && cp "$path" "$here/forked/$name"; }; then
            echo "$name is dropped, because the archive has another history in its place and $here/forked is full" >&2
        fi
        exit 0
    fi
done

# Some repositories must not get the file.
if { read -r _ verdict variables <"$here/selection.conf"; } 2>/dev/null; then
    for variable in $variables; do unset "$variable"; done
    program=$1
    shift 2
    set -- "$program" "--config=$here/selection.conf" "$@"
    if [ "$verdict" != archive ]; then
        # The background process must not remember these files as archived. It starts, and stores the later files too, only if this one is new to it.
        export PGBACKREST_SPOOL_PATH="$here/held"
        rm -f "$here"/held/archive/*/out/"$name.ok"
    fi
fi

# The agent offers files too, and two programs that store one file share its temporary file in the repository. The lock is on the WAL itself,
# because a full disk has no room for another file. pgBackRest's background process must not inherit it.
[ ! -w "$path" ] || { exec 9<>"$path" && flock 9; } 2>/dev/null
"$@" "$path" 9<&-
status=$?
# Status 45 means other content under the same name. A partial segment is repeated whenever two servers leave a timeline in the same segment, and the
# second can be dropped: the new timeline's first segment has the same records.
case $status-$name in 45-*.partial) status=0 ;; esac
case $status-$verdict-$name in
    0-archive-*) exit 0 ;;
    *.*) ;;
    *) : >"$here/$name.refused" ;;
esac
[ $status = 0 ] || exit $status
details="one of the repositories is not available: see patronictl backup list"
hold "$@"
