#!/bin/sh
# demo.sh up|down [production|raft|consul|etcd|etcd2|exhibitor|kubernetes|zookeeper]
# `up` starts the demo cluster, shows its progress until it is healthy, and prints how to use it. `down` removes it with its data.
set -eu
cd "$(dirname "$0")/.."
action=${1:-up}
flavour=${2:-production}
file=compose/$flavour.yml
[ "$flavour" != production ] || file=compose.yaml
secrets=${DEMO_SECRETS:-target/demo.env}
project=${DEMO_PROJECT:-howdah-demo}
if [ ! -e "$file" ]; then
    echo "demo: there is no demo of $flavour; these there are: production $(cd compose && ls -- *.yml | sed 's/\.yml$//' | paste -sd' ' -)" >&2
    exit 64
fi
export HOWDAH_PRIMARY_PORT="${HOWDAH_PRIMARY_PORT:-5000}" HOWDAH_REPLICA_PORT="${HOWDAH_REPLICA_PORT:-5001}" HOWDAH_STATS_PORT="${HOWDAH_STATS_PORT:-7000}"

if docker compose version >/dev/null 2>&1; then
    tool="docker compose"
elif command -v docker-compose >/dev/null; then
    tool=docker-compose
else
    echo "demo: neither 'docker compose' nor 'docker-compose' is installed" >&2
    exit 1
fi
# shellcheck disable=SC2086  # two words
compose() { $tool -p "$project" --env-file "$secrets" -f "$file" "$@"; }

password() { od -An -N12 -tx1 /dev/urandom | tr -d ' \n'; }

# Volumes are shared by the whole machine, but each checkout has its own passwords. Do not start another checkout's demo with these.
if [ ! -e "$secrets" ] && [ -n "$(docker volume ls -q --filter "label=com.docker.compose.project=$project")" ]; then
    echo "demo: a demo of another checkout is on this machine (project $project), and its passwords are there." >&2
    echo "demo: run 'make demo-down' in that checkout first, or choose another DEMO_PROJECT and HOWDAH_{PRIMARY,REPLICA,STATS}_PORT" >&2
    exit 1
fi
# The passwords are generated once and kept until `make demo-down`.
mkdir -p target
(umask 077; touch "$secrets")
for user in SUPERUSER REPLICATION APPLICATION RAFT; do
    grep -q "^PATRONI_${user}_PASSWORD=" "$secrets" || echo "PATRONI_${user}_PASSWORD=$(password)" >> "$secrets"
done

if [ "$action" = down ]; then
    compose down --volumes --remove-orphans
    # Also remove the volumes that a demo with another store has left.
    docker volume ls -q --filter "label=com.docker.compose.project=$project" | xargs -r docker volume rm >/dev/null
    rm -f "$secrets"
    exit 0
fi

compose up -d
# Ask Docker directly, because Compose takes most of a second to answer.
member() { docker ps -aq --filter "label=com.docker.compose.project=$project" --filter "label=com.docker.compose.service=howdah$1"; }

echo
start=$(date +%s)
first=$(member 1)
leader=1
while :; do
    # One member reports the state of all. The list is empty until that member reaches the store.
    list=$(docker exec "$first" patronictl list --format tsv 2>/dev/null || true)
    states=
    healthy=0
    for n in 1 2 3; do
        state=$(echo "$list" | awk -F '\t' -v name="howdah$n" '$2 == name { print tolower($4), $5 }')
        case $state in
            'leader running') state=primary; leader=$n; healthy=$((healthy + 1)) ;;
            *' streaming') state=replica; healthy=$((healthy + 1)) ;;
            *) state=starting ;;
        esac
        states="$states  howdah$n: $state"
    done
    seconds=$(($(date +%s) - start))
    printf '\r%3d s%s          ' "$seconds" "$states"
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
echo
echo
docker exec "$(member 1)" patronictl list
. "$(realpath "$secrets")"
cat <<TEXT

Connect (the router follows the primary):
  read-write  postgres://app:$PATRONI_APPLICATION_PASSWORD@localhost:$HOWDAH_PRIMARY_PORT/app
  read-only   postgres://app:$PATRONI_APPLICATION_PASSWORD@localhost:$HOWDAH_REPLICA_PORT/app
  the page    http://localhost:$HOWDAH_STATS_PORT/ui

Try next:
  docker exec $(member 1) patronictl list
  docker exec -it $(member 1) patronictl switchover
  docker kill $(member "$leader")      # the leader: writes go on in a moment, with everything that was acknowledged
  make demo-down$([ "$flavour" = production ] || echo " DEMO=$flavour")
TEXT
