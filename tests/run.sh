#!/bin/bash
# run.sh WHAT [ARGUMENT…]: installs and builds what some tests need, runs them with nextest, and removes what they have left behind.
#
#   quick    the tests that need only Rust, and failovers on loopback
#   all      the linters and every suite except containers-kubelet
#   a suite  such as loopback-agent, or several, such as 'loopback-*'
#
# The arguments go to nextest. With BUDGET=MINUTES, the tests that do not fit are left out (tests/support/budget.py).
# The images get the debug build, with its checks on, unless BINARY names another.
set -eu
cd "$(dirname "$0")/.."
what=${1:?say which tests to run: quick, all, or a suite such as loopback-agent}
shift
began=$(date +%s)
install=tests/support/install
logs=target/test-logs

case $what in
    quick) need=quick targets=(--lib --bins --test 'rust-*' --test loopback-agent) ;;
    all) need=containers targets=(--lib --bins --test '*') ;;
    loopback-*) need=loopback targets=(--test "$what") ;;
    containers-*) need=containers targets=(--test "$what") ;;
    *) echo "run.sh: there are no tests called $what. Say quick, all, or a suite such as loopback-agent." >&2; exit 64 ;;
esac

export HOWDAH_TEST_RUN=${HOWDAH_TEST_RUN:-run$$} HOWDAH_IMAGE=${HOWDAH_IMAGE:-howdah-test:pg17}
scratch=
declare -A jobs

clean_up() {
    set +e
    for job in "${jobs[@]}"; do kill -- "-$job" 2>/dev/null; done
    if [ -n "$scratch" ]; then
        # A test that was ended at its time limit has left its servers running. They are found by their working directory.
        find /proc/[0-9]*/cwd -maxdepth 0 -lname "$scratch/*" 2>/dev/null | cut -d / -f 3 | xargs -r kill -KILL 2>/dev/null
        rm -rf --one-file-system "$scratch"
    fi
    [ $need = containers ] || return 0
    # Compose starts the demos without the label, so they are found by name.
    for filter in "label=howdah.test=$HOWDAH_TEST_RUN" "name=$HOWDAH_TEST_RUN-demo"; do
        docker ps -aq --filter "$filter" | xargs -r timeout 120 docker rm -fv
        docker network ls -q --filter "$filter" | xargs -r docker network rm
        docker volume ls -q --filter "$filter" | xargs -r docker volume rm -f
    done >/dev/null 2>&1
}
trap clean_up EXIT
trap 'exit 130' INT
trap 'exit 143' TERM

# start NAME COMMAND…: runs a command in the background, as a process group that can be ended with all that it has started.
start() {
    set -m
    "${@:2}" >"$logs/$1.log" 2>&1 </dev/null &
    jobs[$1]=$!
    set +m
}

# finish NAME: waits for that command, and fails with the end of its log if it has failed.
finish() {
    wait "${jobs[$1]}" || { tail -n 60 "$logs/$1.log"; echo "run.sh: the step $1 has failed. Its log is $logs/$1.log."; exit 1; }
    unset "jobs[$1]"
    grep '^not checked: ' "$logs/$1.log" || true
    echo "$1: done after $SECONDS s"
}

# Downloads run beside the compiler. No test runs before all of this is done, because it would miss its deadlines.
mkdir -p "$logs"
start libraries cargo build --locked --package test-libraries
"$install/packages.sh" $need
PATH=$PATH:$("$install/tool.sh" cargo-nextest)
[ $need = quick ] || start programs "$install/programs.sh" "$what"
if [ $need = containers ]; then
    # The oldest image needs a binary that is linked against its C library.
    HOWDAH_GLIBC=$(docker/glibc.sh 13)
    export HOWDAH_GLIBC
    start servers "$install/images.sh" servers "$what"
fi
finish libraries
cargo nextest list --locked "${targets[@]}" --list-type binaries-only --message-format json >"$logs/binaries.json"
if [ $need = containers ]; then
    finish servers
    start images "$install/images.sh" howdah "$what"
fi
[ "$what" != all ] || { start lint make lint && finish lint; }
case $what in
    all | *\* | *-agent | *-e2e | *-kubelet) start last-release "$install/last-release.sh" && finish last-release ;;
esac
for job in "${!jobs[@]}"; do finish "$job"; done

# Nearly everything that the test servers write is deleted within a minute, so keep it in memory if there is enough.
if [ "$(df --output=avail -m /dev/shm 2>/dev/null | tail -n 1)" -gt 8000 ] 2>/dev/null \
    && [ "$(awk '/^MemAvailable/ { print int($2 / 1024) }' /proc/meminfo)" -gt 8000 ] \
    && ! grep -q ' /dev/shm [^ ]* [^ ]*noexec' /proc/mounts; then
    export TMPDIR=/dev/shm
fi
scratch=$(mktemp -d -t howdah.XXX)
export TMPDIR=$scratch HOWDAH_TEST_TEMPLATES=$scratch/templates
mkdir "$HOWDAH_TEST_TEMPLATES"
chmod 1777 "$scratch" "$HOWDAH_TEST_TEMPLATES"

# A test with servers waits for elections and leases for more than half of its time.
export NEXTEST_TEST_THREADS=${NEXTEST_TEST_THREADS:-$(($(nproc) * 3))}
set -- --binaries-metadata "$logs/binaries.json" "$@"
if [ $need = quick ]; then
    cargo nextest run --profile quick "$@"
elif [ -n "${BUDGET:-}" ]; then
    tests/support/budget.py "$began" "$BUDGET" "$@"
else
    cargo nextest run --profile "${NEXTEST_PROFILE:-all}" "$@"
fi
