#!/bin/sh
# demo.sh check|up|down [production|raft|consul|etcd|etcd2|exhibitor|kubernetes|zookeeper]
# `up` starts the demo cluster, shows its progress until it is healthy, and prints how to use it. `down` removes it with its data.
# `check` only looks for what would keep it from starting, so that `make demo` can say so before it builds.
set -eu
cd "$(dirname "$0")/.."
action=${1:-up}
flavour=${2:-production}
file=compose/$flavour.yml
[ "$flavour" != production ] || file=compose.yaml
project=${DEMO_PROJECT:-howdah-demo}
secrets=${DEMO_SECRETS:-target/demo.$project.env}
[ "$project" != howdah-demo ] || secrets=${DEMO_SECRETS:-target/demo.env}
if [ ! -e "$file" ]; then
    echo "demo: there is no demo of $flavour; these there are: production $(cd compose && ls -- *.yml | sed 's/\.yml$//' | paste -sd' ' -)" >&2
    exit 64
fi
export HOWDAH_PRIMARY_PORT="${HOWDAH_PRIMARY_PORT:-5000}" HOWDAH_REPLICA_PORT="${HOWDAH_REPLICA_PORT:-5001}" HOWDAH_STATS_PORT="${HOWDAH_STATS_PORT:-7000}"

if ! said=$(docker version 2>&1 >/dev/null); then
    printf '%s\n' "$said" >&2
    echo "demo: Docker does not answer. Install and start it, and run this as a user who may use it." >&2
    exit 1
fi
if docker compose version >/dev/null 2>&1; then
    tool="docker compose"
elif command -v docker-compose >/dev/null; then
    tool=docker-compose
else
    echo "demo: neither 'docker compose' nor 'docker-compose' is installed; install Docker Compose" >&2
    exit 1
fi
# shellcheck disable=SC2086  # two words
compose() { $tool -p "$project" --env-file "$secrets" -f "$file" "$@"; }

# own COMMAND…: runs `docker ps` on the demo's containers. Compose takes most of a second to answer.
own() { docker ps --filter "label=com.docker.compose.project=$project" "$@"; }
container() { own --all --filter "label=com.docker.compose.service=$1" --format '{{.Names}}'; }

check_ports() {
    published=$(own --format '{{.Ports}}') taken='' seen=' '
    for setting in "HOWDAH_PRIMARY_PORT=$HOWDAH_PRIMARY_PORT" "HOWDAH_REPLICA_PORT=$HOWDAH_REPLICA_PORT" "HOWDAH_STATS_PORT=$HOWDAH_STATS_PORT"; do
        variable=${setting%=*} port=${setting#*=}
        case $seen in *" $port "*) echo "demo: port $port is given twice. Set $variable to another one." >&2; taken=yes; continue ;; esac
        seen="$seen$port "
        case $published in *":$port->"* | *":$port-"[0-9]* | *"-$port->"*) continue ;; esac
        # shellcheck disable=SC2016  # bash expands the variable
        if timeout 2 bash -c ': <>"/dev/tcp/127.0.0.1/$0"' "$port" 2>/dev/null; then
            echo "demo: another program has port $port. Stop it, or set $variable to a free port, as in: make demo $variable=$((port % 50000 + 10000))" >&2
            taken=yes
        fi
    done
    [ -z "$taken" ] || exit 1
}

password() { od -An -N12 -tx1 /dev/urandom | tr -d ' \n'; }

# Volumes are shared by the whole machine, but each checkout has its own passwords. Do not start another checkout's demo with these.
if [ ! -e "$secrets" ] && [ -n "$(docker volume ls -q --filter "label=com.docker.compose.project=$project")" ]; then
    echo "demo: a demo of another checkout is on this machine (project $project), and its passwords are there." >&2
    echo "demo: run 'make demo-down' in that checkout first, or choose another DEMO_PROJECT and HOWDAH_{PRIMARY,REPLICA,STATS}_PORT" >&2
    exit 1
fi
[ "$action" = down ] || check_ports
[ "$action" != check ] || exit 0

# The passwords are generated once and kept until `make demo-down`.
mkdir -p target
(umask 077; touch "$secrets")
for name in PATRONI_SUPERUSER_PASSWORD PATRONI_REPLICATION_PASSWORD PATRONI_APPLICATION_PASSWORD PATRONI_RAFT_PASSWORD; do
    grep -q "^$name=" "$secrets" || echo "$name=$(password)" >> "$secrets"
done

if [ "$action" = down ]; then
    compose down --volumes --remove-orphans
    # Also remove the volumes that a demo with another store has left.
    docker volume ls -q --filter "label=com.docker.compose.project=$project" | xargs -r docker volume rm >/dev/null
    rm -f "$secrets"
    exit 0
fi

echo "Starting the cluster"
if ! said=$(compose up -d 2>&1); then
    compose logs --tail 20 >&2 || true
    printf '%s\n' "$said" >&2
    echo "demo: Compose could not start the cluster; the containers' logs and its own output are above. 'make demo-down' removes what has started." >&2
    exit 1
fi

start=$(date +%s)
first=$(container howdah1)
leader=1 standby=2
while :; do
    # One member reports the state of all. The list is empty until that member reaches the store.
    list=$(docker exec "$first" patronictl list --format tsv 2>/dev/null || true)
    states=
    healthy=0
    for n in 1 2 3; do
        state=$(echo "$list" | awk -F '\t' -v name="howdah$n" '$2 == name { print tolower($4), $5 }')
        case $state in
            'leader running') state=primary; leader=$n; healthy=$((healthy + 1)) ;;
            *' streaming') state=replica; standby=$n; healthy=$((healthy + 1)) ;;
            *) state=starting ;;
        esac
        states="$states  howdah$n: $state"
    done
    seconds=$(($(date +%s) - start))
    [ ! -t 1 ] || printf '\r%3d s%s          ' "$seconds" "$states"
    if [ "$healthy" = 3 ]; then
        case $states in *primary*) break ;; esac
    fi
    if [ "$seconds" -gt "${DEMO_TIMEOUT:-180}" ]; then
        echo
        echo "demo: not healthy after $seconds s; the members' last words:" >&2
        compose logs --tail 20 >&2
        exit 1
    fi
    sleep 1
done
[ ! -t 1 ] || echo
echo
docker exec "$first" patronictl list
leader=$(container "howdah$leader") standby=$(container "howdah$standby")
# Compose prefers a variable of the shell to the file.
[ -n "${PATRONI_APPLICATION_PASSWORD:-}" ] || . "$(realpath "$secrets")"
cat <<TEXT

Connect (the router follows the primary):
  read-write  postgres://app:$PATRONI_APPLICATION_PASSWORD@localhost:$HOWDAH_PRIMARY_PORT/app
  read-only   postgres://app:$PATRONI_APPLICATION_PASSWORD@localhost:$HOWDAH_REPLICA_PORT/app
  the page    http://localhost:$HOWDAH_STATS_PORT/ui

Kill the leader, write again, and bring it back as a standby:
  docker kill $leader
  docker exec $(container router) psql postgres://app:$PATRONI_APPLICATION_PASSWORD@localhost:5000/app -c "CREATE TABLE IF NOT EXISTS survived (); INSERT INTO survived DEFAULT VALUES"
  docker start $leader

See which member leads, or choose another:
  docker exec $standby patronictl list
  docker exec -it $standby patronictl switchover

Remove the demo and its data:
  make demo-down$([ "$flavour" = production ] || echo " DEMO=$flavour")${DEMO_PROJECT:+ DEMO_PROJECT=$DEMO_PROJECT}${DEMO_SECRETS:+ DEMO_SECRETS=$DEMO_SECRETS}
TEXT
