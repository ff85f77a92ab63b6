#!/bin/bash
# Runs the tests tier by tier, for `make test`. Prints one result line per tier, and the totals at the end.
#
# By default it runs what a change is most likely to break. ALL=1 runs every test except the tier `kubelet`. CI=true, which CI servers set, runs the
# same tiers with fewer histories and, of the slow tiers, the tests in tests/gate.txt, because a full run takes hours on two CPUs.
# It adds one of 16 slices of those tiers. The commit chooses it, unless SLICE is set to a number from 0 to 15.
# Both shorter runs repeat a failed test once, and report it. RETRIES sets that number.
#
# As root on Debian, it installs missing packages. It removes its containers, networks and volumes, even after a failure.
# TIERS="unit pid1" runs only those tiers. FOLLOW=1 shows their output while they run.
#
# The images get the debug build, with its checks on. Set BINARY=target/release/howdah to test the release binary (`make binary`) instead.
# The tests mostly wait for elections, leases and servers. The tier `form`, the simulator and the build of the Kubernetes API server run in the
# background at low priority, and use the idle CPU time.
set -u
cd "$(dirname "$0")/.." || exit 1

if [ -z "${ALL:-}${CI:-}${TIERS:-}" ]; then
    TIERS="unit tidy stories properties postgres pid1 agent sim form"
    export HOWDAH_SIM_SEEDS=${HOWDAH_SIM_SEEDS:-500} GATE=tests/gate.txt RETRIES=${RETRIES:-1}
elif [ -n "${ALL:-}" ]; then
    export HOWDAH_SWITCHOVERS=${HOWDAH_SWITCHOVERS:-50} HOWDAH_PROPERTY_CASES=${HOWDAH_PROPERTY_CASES:-100000}
elif [ -n "${CI:-}" ]; then
    export HOWDAH_SIM_SEEDS=${HOWDAH_SIM_SEEDS:-500} HOWDAH_ARCHIVE_SEEDS=${HOWDAH_ARCHIVE_SEEDS:-2} GATE=tests/gate.txt
    export HOWDAH_CHAOS_MINUTES=${HOWDAH_CHAOS_MINUTES:-0.5} RETRIES=${RETRIES:-1}
    export SLICES=16
    export SLICE=${SLICE:-$((0x0$(git rev-parse HEAD | cut -c 1-7) % SLICES))}
    seq 0 $((SLICES - 1)) | grep -qxF -e "$SLICE" || { echo "SLICE=$SLICE: give a number from 0 to $((SLICES - 1))" >&2; exit 64; }
    echo "the tests of $GATE, and SLICE=$SLICE of the others"
fi

# shellcheck source=tests/compiler.sh
. tests/compiler.sh
export HOWDAH_TEST_RUN=${HOWDAH_TEST_RUN:-run$$}
label=howdah.test=$HOWDAH_TEST_RUN
# shellcheck source=tests/tier.sh
. tests/tier.sh
mkdir -p "$logs"
rm -f "$logs"/*.ended
: >"$logs/times.txt"

scratch=
beside=
cleanup() {
    [ -z "$running" ] || { kill "$running" && wait "$running"; } 2>/dev/null
    for job in $beside; do kill -- "-$job" 2>/dev/null; done
    if [ -n "$scratch" ]; then
        # A test that was ended at its time limit has left its servers running. They are found by their working directory.
        find /proc/[0-9]*/cwd -maxdepth 0 -lname "$scratch/*" 2>/dev/null | cut -d / -f 3 | xargs -r kill -KILL 2>/dev/null
        rm -rf --one-file-system "$scratch"
    fi
    command -v docker >/dev/null || return 0
    docker ps -aq --filter "label=$label" | xargs -r docker rm -fv >/dev/null 2>&1
    docker network ls -q --filter "label=$label" | xargs -r docker network rm >/dev/null 2>&1
    docker volume ls -q --filter "label=$label" | xargs -r docker volume rm -f >/dev/null 2>&1
    # Compose starts the demos without that label, so they are found by name.
    docker ps -aq --filter "name=$HOWDAH_TEST_RUN-demo" | xargs -r docker rm -fv >/dev/null 2>&1
    docker network ls -q --filter "name=$HOWDAH_TEST_RUN-demo" | xargs -r docker network rm >/dev/null 2>&1
    docker volume ls -q --filter "name=$HOWDAH_TEST_RUN-demo" | xargs -r docker volume rm -f >/dev/null 2>&1
}
trap cleanup EXIT
trap 'exit 130' INT
trap 'exit 143' TERM

# wanted TIER…: succeeds if at least one of these tiers is selected.
wanted() {
    local name
    for name; do case " ${TIERS:-$name} " in *" $name "*) return 0 ;; esac done
    return 1
}

# is_thorough: succeeds if the tests that need clients in other languages, or the last release, may be selected. A plain `make test` has neither.
is_thorough() {
    wanted agent e2e && [[ -z ${GATE:-} || -n ${SLICES:-} ]]
}

# selected TIER: prints parts of the names of the tests to run, or nothing for all of them.
selected() {
    [ -n "${GATE:-}" ] && grep -q "^$1 " "$GATE" || return 0
    awk -v tier="$1" '$1 == tier { print $2 }' "$GATE"
    # The runner of `dcs` takes its own slice, because it knows its cases only once the stores have started.
    [ -n "${SLICES:-}" ] && [ "$1" != dcs ] || return 0
    # One test compiles a release, which can take as long as the whole gate.
    "$(program_of "$1")" --list --skip compose::the_image_is_built |
        awk -F ': ' '$2 == "test" && NR % ENVIRON["SLICES"] == ENVIRON["SLICE"] { print $1 }'
}

# Jobs that run in the background, beside the tiers.

# missing FILE PACKAGE: prints PACKAGE if FILE is neither an existing file nor a command.
missing() {
    [ -e "$1" ] || command -v "$1" >/dev/null || echo "$2"
}

# Installs the packages that the tests need. It uses a single call, because apt reads its lists each time.
packages() {
    local lacking
    lacking=$(
        ! wanted agent dcs interop || missing etcd etcd-server
        if wanted dcs; then
            missing java default-jre-headless
            missing /usr/share/java/zookeeper.jar libzookeeper-java
        fi
        ! wanted postgres agent dcs e2e || missing openssl openssl
        missing unshare util-linux
        # The tests use strace to simulate a hung disk.
        ! wanted agent dcs || missing strace strace
        # The tests create a separate file system in order to freeze it.
        ! wanted agent e2e chaos || missing /sbin/mkfs.ext4 e2fsprogs
        ! wanted unit postgres agent archive dcs interop e2e chaos demo || missing /usr/lib/postgresql/15/bin/postgres postgresql-15
        ! wanted agent archive || missing pgbackrest pgbackrest
        ! wanted agent tidy || missing xz xz-utils
        ! wanted agent || missing /usr/lib/postgresql/15/lib/pg_cron.so postgresql-15-cron
        if is_thorough; then
            missing javac default-jdk-headless
            missing node nodejs
            missing go golang-go
        fi
        if wanted interop; then
            missing /usr/sbin/haproxy haproxy
            missing vip-manager vip-manager
        fi
        ! wanted agent interop e2e chaos || missing ip iproute2
        ! wanted e2e || missing tcpdump tcpdump
        ! wanted agent interop e2e || /usr/bin/python3 -c 'import ensurepip' 2>/dev/null || echo python3-venv
        ! wanted form || missing shellcheck shellcheck
        ! wanted page || missing chromium chromium
        # Checks the systemd units of the Debian package.
        ! wanted e2e || missing systemd-analyze systemd
        if wanted archive dcs interop e2e chaos demo kubelet; then
            missing docker docker.io
            missing mmdebstrap mmdebstrap
        fi
        ! wanted e2e chaos demo || docker compose version >/dev/null 2>&1 || missing docker-compose docker-compose
    )
    [ -n "$lacking" ] || return 0
    # shellcheck disable=SC2086  # a list
    set -- $lacking
    if [ "$(id -u)" != 0 ] || ! command -v apt-get >/dev/null; then
        echo "the tests need more than there is: install the packages $*"
        return 0
    fi
    if [ ! -e /etc/postgresql-common/createcluster.conf ]; then
        mkdir -p /etc/postgresql-common
        echo 'create_main_cluster = false' >/etc/postgresql-common/createcluster.conf
    fi
    echo "installing $*"
    docker/install.sh "$@"
}

# Builds the base images. This is mostly downloading, so it runs at normal priority. At low priority it would wait for the compiler, and so would
# every job that needs the images.
bases() {
    ended packages || return 1
    local suites="trixie bookworm bullseye forky experimental"
    wanted e2e || suites="trixie bookworm"
    for suite in $suites; do docker/base.sh "$suite" || return 1; done
}

# Fetches the third-party programs that the tests run, most of them written in Python.
fetch() {
    local places=
    ! wanted interop e2e || places=patroni
    ! wanted e2e || places="$places testcontainers"
    ! is_thorough || places="$places drivers s3 other-drivers"
    # shellcheck disable=SC2086  # a list
    [ -z "$places" ] || { ended packages && tests/interop/fetch.sh $places; }
}

# Builds the last release ahead of the tests that run it, whose time limits do not allow for that.
last_release() {
    if is_thorough || [[ " ${TIERS:-} " == *" kubelet "* ]]; then tests/last-release.sh; fi
}

form() {
    cargo fmt --all --check && tests/scripts.sh && tests/dependencies.sh && docs/book.sh || return 1
    # Clippy ran during compilation, so its warnings are in the build log.
    if grep -A 12 '^warning' "$logs/build.log"; then return 1; fi
    tests/features.sh
}

# Prints the PostgreSQL major versions whose images the tests run.
majors() {
    if wanted e2e; then echo 13 15 17 18 19; elif wanted archive; then echo 13 15 17 18; else echo 17; fi
}

# Builds the images of the other servers, and the PostgreSQL stage of the Howdah images, which needs no binary.
servers() {
    ended packages || return 1
    ! wanted e2e chaos || docker/image.sh etcd || return 1
    ! wanted e2e || for server in consul haproxy zookeeper; do docker/image.sh $server || return 1; done
    for major in $(majors); do PG_MAJOR=$major docker/image.sh postgresql || return 1; done
}

image() {
    ended servers || return 1
    for major in $(majors); do
        PG_MAJOR=$major QUIET=1 docker/image.sh howdah "howdah-test:pg$major" || return 1
    done
    wanted e2e archive || return 0
    PG_MAJOR=17 PG_OLDER=15 QUIET=1 docker/image.sh howdah howdah-test:pg17-upgrade || return 1
    PG_MAJOR=18 PG_OLDER="13 15 17" QUIET=1 docker/image.sh howdah howdah-test:pg18-upgrade || return 1
}

# Provides the Kubernetes API server, once per machine. If that fails, the Kubernetes stores are reported as not run, and the others still run. It
# waits for `bases`, because otherwise it could build a base image at low priority while other jobs wait for the same image.
kubernetes() {
    ended packages || return 1
    ! wanted e2e chaos || ended bases || return 1
    tests/dcs/kubernetes.sh
}

# Compiles the simulator, which needs only the decision core.
simulator() {
    linting cargo test --locked --profile sim --package howdah-sim --no-run
}

sim() {
    ended simulator && ! grep -q '^warning' "$logs/beside-simulator.log" || return 1
    linting make --no-print-directory sim SEEDS="${HOWDAH_SIM_SEEDS:-10000}"
}

# do_beside JOB…: runs the jobs in order in the background, at the lowest priority unless NICE is set. Each writes a log and a status file.
do_beside() {
    # shellcheck disable=SC2016  # the inner shell expands the variables
    setsid nice -n "${NICE:-19}" bash -c '
        # Linux divides CPU time among sessions before processes (autogroups), so set the nice value of the session too.
        { nice >/proc/self/autogroup; } 2>/dev/null
        for job; do
            started=$SECONDS
            timeout --foreground --kill-after=20 8h bash -c "$job" >"$logs/beside-$job.log" 2>&1 </dev/null
            echo "$? $((SECONDS - started))" >"$logs/$job.status"
            mv "$logs/$job.status" "$logs/$job.ended"
        done' beside "$@" &
    beside="$beside $!"
}

# ended JOB: waits for a background job, prints its log and returns its exit status.
ended() {
    until [ -e "$logs/$1.ended" ]; do sleep 0.2; done
    cat "$logs/beside-$1.log"
    return "$(cut -d " " -f 1 "$logs/$1.ended")"
}

# program_of TIER: prints the path of the tier's test binary.
program_of() {
    grep -oE "[^\"]*/out/$1-[0-9a-f]+" "$logs/binaries.json"
}

# tests_of TIER THREADS [OPTION…]: runs the selected tests of a tier, each in its own process and with the time limit in .config/nextest.toml.
tests_of() {
    local name=$1 threads=$2 filter="binary(=$1)"
    shift 2
    [ "$name" != unit ] || filter="kind(lib) or kind(bin)"
    [ "$name" != archive ] || filter="$filter and not test(whatever_is_offered)"
    is_thorough || filter="($filter) and not test(/^last_release::/)"
    # shellcheck disable=SC2046  # a list
    cargo-nextest nextest run --binaries-metadata "$logs/binaries.json" --cargo-metadata "$logs/packages.json" --color never \
        --test-threads "$threads" --retries "${RETRIES:-0}" --filterset "$filter" "$@" $(selected "$name")
}

compile() {
    local name targets=
    wanted unit && targets="--lib --bins"
    wanted demo && targets="$targets --test e2e"
    for name in tidy stories properties pid1 dcs postgres agent archive interop page e2e chaos kubelet; do
        wanted $name && targets="$targets --test $name"
    done
    # Clippy checks all targets in the same pass as the compilation. A separate pass would take a minute and a half on two CPUs.
    wanted form && targets=--all-targets
    [ -n "$targets" ] || return 0
    cargo metadata --locked --format-version 1 --filter-platform "$(rustc --print host-tuple)" >"$logs/packages.json" || return 1
    # shellcheck disable=SC2086  # a list
    linting cargo-nextest nextest list --locked $targets --list-type binaries-only --message-format json \
        >"$logs/binaries.json"
}

dcs() {
    ended kubernetes
    # shellcheck disable=SC2046  # a list
    "$(program_of dcs)" $(selected dcs)
}

agent() {
    ended fetch && tests_of agent 5
}

# The histories run in the images, which have the shipped versions of pgBackRest and several of PostgreSQL.
archive() {
    ended image || return 1
    local program major failed=0
    # Skip the planted bugs when a single history was requested.
    [ -n "${HOWDAH_ARCHIVE_SEED:-}" ] || tests_of archive 5 || failed=1
    program=$(realpath "$(program_of archive)")
    # SYS_ADMIN lets a test mount a small file system to fill a repository. SYS_PTRACE lets the harness find its processes in /proc.
    for major in 17 18; do
        docker run --rm --init --no-healthcheck --label "howdah.test=$HOWDAH_TEST_RUN" --network none --user 0 \
            --cap-add SYS_ADMIN --cap-add SYS_PTRACE --security-opt apparmor=unconfined --tmpfs /tmp:exec \
            -v "${program%/build/*}:${program%/build/*}:ro" -e HOWDAH_ARCHIVE_UPGRADES=1 -e HOWDAH_ARCHIVE_SEED -e HOWDAH_ARCHIVE_SEEDS \
            -e HOWDAH_ARCHIVE_EVERYTHING --entrypoint "$program" "howdah-test:pg$major-upgrade" --nocapture whatever_is_offered || failed=1
    done
    return $failed
}

interop() {
    ended fetch && ended kubernetes && tests_of interop 3 --success-output immediate
}

e2e() {
    ended kubernetes && docker/image.sh control-plane || return 1
    ended image && ended fetch && tests_of e2e "${E2E_THREADS:-3}"
}

# Runs one of the demos. The tier `e2e` includes it too.
demo() {
    ended image && tests_of e2e 1 demos::raft
}

chaos() {
    # shellcheck disable=SC2046,SC2086  # lists
    ended image && "$(program_of chaos)" --nocapture --test-threads 1 ${HOWDAH_CHAOS_CLUSTER:-} $(selected chaos)
}

kubelet() {
    ended image && docker/image.sh kubelet && "$(program_of kubelet)" --nocapture --test-threads 1
}

export HOWDAH_IMAGE=${HOWDAH_IMAGE:-howdah-test:pg17}
export TIERS=${TIERS:-} E2E_THREADS=${E2E_THREADS:-}
[ -n "$TIERS" ] || unset TIERS
[ -n "$E2E_THREADS" ] || unset E2E_THREADS
export -f linting wanted is_thorough selected missing packages bases fetch last_release majors servers form image kubernetes simulator sim ended program_of tests_of dcs agent archive interop e2e demo chaos kubelet

NICE=0 do_beside packages
if wanted archive e2e chaos demo kubelet; then
    NICE=0 do_beside bases
    NICE=5 do_beside servers
fi
! wanted agent interop e2e || NICE=5 do_beside fetch
! wanted dcs interop e2e chaos || do_beside kubernetes
NICE=5 do_beside last_release
export BINARY=${BINARY:-target/debug/howdah}
# The oldest image needs a binary that is linked against its C library. Once that is here it is always used, because a change compiles everything.
if wanted e2e || [ -d target/glibc ] || wanted archive chaos demo kubelet; then
    ended packages >/dev/null || { cat "$logs/beside-packages.log"; exit 1; }
    HOWDAH_GLIBC=$(docker/glibc.sh "$(majors | cut -d " " -f 1)") || exit 1
    export HOWDAH_GLIBC
fi
PATH=$PATH:$(tests/tool.sh cargo-nextest) || exit 1
if ! compile >"$logs/build.log" 2>&1; then
    grep -E -A 12 '^error' "$logs/build.log" | head -60
    echo "0 passed, 1 failed: the tests do not compile; $logs/build.log"
    exit 1
fi
ended packages
# Wait for the one-time builds. They use all the CPU, which would make the tests miss their deadlines.
! wanted archive e2e chaos demo kubelet || ended servers >/dev/null
! wanted dcs interop e2e chaos || ended kubernetes >/dev/null
ended last_release >/dev/null 2>&1 || { tail "$logs/beside-last_release.log"; echo "0 passed, 1 failed: the last release is not built"; exit 1; }
echo "compiled ($SECONDS s)"
! wanted sim || do_beside simulator sim
! wanted form || do_beside form
! wanted archive e2e chaos demo kubelet || NICE=0 do_beside image

# Nearly everything that the test servers write is deleted within a minute, so keep it in memory if there is enough.
if [ "$(df --output=avail -m /dev/shm 2>/dev/null | tail -n 1)" -gt 8000 ] 2>/dev/null \
    && [ "$(awk '/^MemAvailable/ { print int($2 / 1024) }' /proc/meminfo)" -gt 8000 ] \
    && ! grep -q ' /dev/shm [^ ]* [^ ]*noexec' /proc/mounts; then
    export TMPDIR=/dev/shm
fi
scratch=$(mktemp -d -t howdah.XXX) && chmod 1777 "$scratch" || exit 1
export TMPDIR=$scratch

# Run more threads than there are CPUs, because the tests mostly wait for elections and leases.
tier unit 15m tests_of unit 8
tier tidy 5m tests_of tidy 2
tier stories 5m tests_of stories 2
tier properties 10m RETRIES=0 tests_of properties 2
# Tiers with real servers have deadlines of seconds, so they run one after the other, and only once the images are built.
! wanted archive e2e chaos demo kubelet || ended image >/dev/null
tier postgres 15m tests_of postgres 4
tier pid1 10m tests_of pid1 4
tier agent 90m agent
# The time limit grows with the number of histories, because each takes about a minute of CPU.
tier archive $((15 + 2 * ${HOWDAH_ARCHIVE_SEEDS:-40}))m archive
# The tier `demo` runs only if TIERS names it, because `e2e` includes it.
case " ${TIERS:-} " in *" demo "*) tier demo 10m demo ;; esac
tier interop 20m interop
tier page 10m tests_of page 2
tier e2e 180m e2e
# This tier tests all stores at once, with deadlines of seconds.
tier dcs 55m dcs
minutes=${HOWDAH_CHAOS_MINUTES:-2.5}
tier chaos $((3 * ${minutes%%.*} + 50))m chaos
# The tier `kubelet` runs only if TIERS names it, because its nodes need privileges that many CI servers do not grant.
case " ${TIERS:-} " in *" kubelet "*) tier kubelet 60m kubelet ;; esac
tier sim 40m ended sim
tier form 40m ended form

totals
