#!/bin/sh
# Does what `docker compose up -d` does, but replaces Howdah's members one at a time, the leader last.
#   rollout.sh [OPTION…]   the options are those of Compose itself, such as -f FILE or -p PROJECT
# TIMEOUT is how many seconds a member may take to return, 300 by default.
set -eu

compose() {
    if docker compose version >/dev/null 2>&1; then docker compose "$@"; else docker-compose "$@"; fi
}

# stop REASON [REMEDY]
stop() {
    echo "rollout.sh: stopped, because $1." >&2
    [ -n "${2:-}" ] || set -- "$1" "patronictl explain and 'docker compose logs SERVICE' say more. Once the cause is mended, bring that member up alone with
'docker compose up -d --no-deps SERVICE', and run this again."
    echo "$2" >&2
    exit 1
}

# answers CONTAINER PATH: succeeds if the member's REST API answers that path with 200.
answers() {
    docker exec "$1" howdah healthcheck "$2" >/dev/null 2>&1
}

# program CONTAINER: prints what it runs, without the name of a configuration file, in which members may differ.
program() {
    docker inspect -f '{{index .Config.Labels "org.opencontainers.image.title"}} {{json .Path}} {{json .Args}}' "$1" | sed -E 's/[^" ]*\.ya?ml//g'
}

# routes_or_stores CONTAINER…: succeeds if one of them runs Howdah's router, a witness, etcd, Consul or ZooKeeper.
routes_or_stores() {
    for container; do
        [ "$(docker inspect -f '{{.State.Running}}' "$container")" = true ] || continue
        processes=$(docker top "$container") || stop "docker top cannot list the processes of $container" "Nothing was replaced."
        # The command follows the column with the CPU time.
        if echo "$processes" | grep -Eq '[0-9]s? +([^ ]*/)?(howdah (router|raft-controller)|patroni_raft_controller|etcd|consul agent|java .*zookeeper.*)( |$)'; then
            return 0
        fi
    done
    return 1
}

# networks SERVICE OPTION…: prints the networks of its present container.
networks() {
    container=$1
    shift
    container=$(compose "$@" ps -q "$container" | head -n 1)
    # shellcheck disable=SC2016  # the variables are the template's
    docker inspect -f '{{range $name, $_ := .NetworkSettings.Networks}}{{println $name}}{{end}}' "$container" | grep .
}

# new_networks SERVICE OPTION…: prints the networks that the file gives it.
new_networks() {
    wanted=$1
    shift
    project=$(docker inspect -f '{{index .Config.Labels "com.docker.compose.project"}}' "$(compose "$@" ps -q "$wanted" | head -n 1)")
    # Compose 1 leaves out the network `default`, and the names that follow from the project's.
    compose "$@" config | tr -d "'\"" | awk -v wanted="$wanted" -v project="$project" '
        { key = $1; sub(/:$/, "", key) }
        /^[^ ]/ { section = key }
        /^  [^ ]/ { entry = key }
        /^    [^ ]/ { field = key }
        section == "networks" && /^    name: / { names[entry] = $2 }
        section != "services" || entry != wanted { next }
        /^    network_mode: / { mode = $2 }
        field == "networks" && /^      [^ ]/ { used[++count] = key }
        END {
            if (mode) { print (mode == "default" ? "bridge" : mode); exit }
            if (!count) used[++count] = "default"
            for (n = 1; n <= count; n++) print ((used[n] in names) ? names[used[n]] : project "_" used[n])
        }'
}

# overlap LINES LINES: succeeds if one line is in both.
overlap() {
    [ -n "$1" ] && echo "$2" | grep -qxF -e "$1"
}

# refuse_other_network OPTION…: stops if a container that is replaced alone could not reach the others.
refuse_other_network() {
    remedy="Nothing was replaced. Run 'docker compose down' and 'docker compose up -d', which stops all members for a while. To avoid that, add a network
with a new name to the services and roll that out. Then remove the old network from them, and roll out again."
    # Compose stops the service, and then fails to remove the network that the others use. Versions without --dry-run never remove one.
    # shellcheck disable=SC2086  # lists
    changed=$(compose "$@" --dry-run --progress plain up --no-start --no-deps $members $singles 2>&1 | sed -n 's/.*Network  *\([^ ]*\)  *Removing.*/\1/p' | head -n 1)
    [ -z "$changed" ] || stop "the network $changed has changed, and Compose cannot replace it while members use it" "$remedy"
    for service in $members $singles; do
        old=$(networks "$service" "$@" || true) new=$(new_networks "$service" "$@")
        [ -n "$(echo "$old" | grep -vxF -e "$new" || true)" ] || continue
        for other in $members $singles; do
            theirs=$(networks "$other" "$@" || true)
            if [ "$other" != "$service" ] && overlap "$old" "$theirs" && ! overlap "$new" "$theirs"; then
                stop "the network of $service has changed, so its new container would not reach $other" "$remedy"
            fi
        done
    done
}

# awaited_jobs OPTION…: prints the services that must have run to their end before a member, a router or a node of the store starts.
awaited_jobs() {
    compose "$@" config | tr -d ":'\"" | awk -v members="$members$singles " '
        /^  [^ ]/ { is_member = index(members, " " $1 " ") }
        /^      [^ ]/ { needed = $1 }
        /^        condition service_completed_successfully$/ && is_member && !seen[needed]++ { print needed }'
}

# objection SPARED OPTION…: prints why the cluster cannot spare that service now, or nothing.
objection() {
    spared=$1 witness=
    shift
    for other in $members; do
        [ "$other" != "$spared" ] || continue
        container=$(compose "$@" ps -q "$other")
        # A standby may delay its replay on purpose, so only what it has received counts.
        if ! answers "$container" 'readiness?mode=write&lag=1GB' || ! answers "$container" health; then
            echo "$other neither leads nor streams"
            return
        fi
        witness=$container
    done
    [ -n "$witness" ] || return 0
    if docker exec "$witness" patronictl list 2>/dev/null | grep -qx ' Maintenance mode: on'; then
        echo "the cluster is paused, so a new container would not start PostgreSQL before patronictl resume"
        return
    fi
    if ! voters=$(docker exec "$witness" patronictl voters --format tsv 2>&1); then
        case $voters in *'only the embedded store has voters'*) ;; *) echo "the voters are unknown: $voters" ;; esac
        return
    fi
    echo "$voters" | awk -F '\t' '
        $3 == "unreachable" && $2 != "no vote" { why = "the voter " $1 " does not answer" }
        $3 == "running" && $2 == "no vote" { why = $1 " has no vote yet" }
        $2 == "leader" { is_led = 1 }
        END { if (why) print why; else if (!is_led) print "the store has no majority" }'
}

# await SECONDS SPARED OPTION…: waits until there is no objection.
await() {
    end=$(($(date +%s) + $1))
    shift
    while why=$(objection "$@") && [ -n "$why" ]; do
        [ "$(date +%s)" -lt "$end" ] || stop "$why"
        sleep 1
    done
}

# await_health SERVICE OPTION…: waits until its containers' health checks pass. Compose does not wait for a service that it was not given.
await_health() {
    awaited=$1 end=$(($(date +%s) + ${TIMEOUT:-300}))
    shift
    for container in $(compose "$@" ps -q "$awaited"); do
        while docker inspect -f '{{if .State.Health}}{{.State.Health.Status}}{{end}}' "$container" | grep -qxE 'starting|unhealthy'; do
            [ "$(date +%s)" -lt "$end" ] || stop "$awaited is not healthy"
            sleep 1
        done
    done
}

services=$(compose "$@" config --services)
members='' singles='' others='' programs='' found=0 listed=0
for service in $services; do
    containers=$(compose "$@" ps -q "$service")
    first=$(echo "$containers" | head -n 1)
    # A router and a witness have no such path.
    # shellcheck disable=SC2086  # a list
    if [ -n "$first" ] && answers "$first" patroni; then
        [ "$containers" = "$first" ] || stop "the service $service has several containers, which Compose would replace together" "Give each member a service."
        members="$members $service" found=$((found + 1)) programs="$programs$(program "$first")
"
        # shellcheck disable=SC2016  # the container's shell expands the variable
        hosts=$(docker exec "$first" sh -c 'echo "${PATRONI_MEMBERS:-}"' | tr , ' ' | wc -w)
        [ "$hosts" -le "$listed" ] || listed=$hosts
    elif routes_or_stores $containers; then
        singles="$singles $service"
    else
        others="$others $service"
    fi
done
[ "$found" -gt 0 ] || stop "no member of Howdah runs in this project" "Start it with docker compose up -d."
[ "$found" -ge "$listed" ] ||
    stop "only $found of the $((listed)) members in PATRONI_MEMBERS run in this project:$members"
# An external store forgets a member that is down, so only its container tells of it.
for service in $singles $others; do
    for container in $(compose "$@" ps -a -q "$service"); do
        if printf %s "$programs" | grep -qxF -e "$(program "$container")"; then stop "the member $service does not answer"; fi
    done
done

refuse_other_network "$@"

# A changed member may need what its job makes, such as a file with a password.
for job in $(awaited_jobs "$@"); do
    # shellcheck disable=SC2086  # a list
    others=$(printf '%s\n' $others | grep -vxF -e "$job" || true)
    compose "$@" up --no-deps --exit-code-from "$job" "$job" || stop "the service $job has failed" "Its output is above. No member was replaced."
done

left=$members
while [ -n "$left" ]; do
    # The leader may have changed meanwhile.
    for next in $left; do
        answers "$(compose "$@" ps -q "$next")" leader || break
    done
    # shellcheck disable=SC2086  # a list
    left=$(printf '%s\n' $left | grep -vxF -e "$next" || true)
    await 10 "$next" "$@"
    compose "$@" up -d --no-deps "$next"
    await "${TIMEOUT:-300}" '' "$@"
    echo "rollout.sh: $next is ready"
done

for next in $singles; do
    compose "$@" up -d --no-deps "$next"
    await_health "$next" "$@"
    await "${TIMEOUT:-300}" '' "$@"
done

# Compose keeps the order and the conditions among the services that it is given. Without --no-deps, Compose 1 would also replace all members at once
# if they depend on a service that has changed.
if [ -n "$others" ]; then
    # shellcheck disable=SC2086  # a list
    compose "$@" up -d --no-deps $others ||
        stop "Compose could not bring the other services up" "Its output is above. The members, the routers and the store are up to date."
    await "${TIMEOUT:-300}" '' "$@"
fi
echo "rollout.sh: all services are up to date"
