#!/bin/sh
# images.sh servers|howdah WHAT: builds the images for `tests/run.sh WHAT`. Those of `servers` need no binary, so they can be built while it compiles.
set -eu
cd "$(dirname "$0")/../../.."
case $2 in
    *-dcs) majors='' servers='' ;;
    *-chaos) majors=17 servers=etcd ;;
    *-kubelet) majors=17 servers=kubelet ;;
    *-archive) majors="13 15 17 18" servers='' ;;
    *) majors="13 15 17 18 19" servers="etcd consul haproxy zookeeper" ;;
esac

if [ "$1" = servers ]; then
    for server in $servers; do docker/image.sh "$server"; done
    for major in $majors; do PG_MAJOR=$major docker/image.sh postgresql; done
    case $servers in *consul*) tests/support/install/kubernetes.sh && docker/image.sh control-plane ;; esac
    exit
fi

export BINARY="${BINARY:-target/debug/howdah}" QUIET=1
for major in $majors; do PG_MAJOR=$major docker/image.sh howdah "howdah-test:pg$major"; done
case $majors in
    *18*)
        PG_MAJOR=17 PG_OLDER=15 docker/image.sh howdah howdah-test:pg17-upgrade
        PG_MAJOR=18 PG_OLDER="13 15 17" docker/image.sh howdah howdah-test:pg18-upgrade ;;
esac
