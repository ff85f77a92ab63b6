#!/bin/sh
# Checks that the program compiles when stores are left out. `make features` also tests each store alone, which takes much longer.
set -eu
cd "$(dirname "$0")/../../.."
# The first set has no store. The others are chosen so that each store is checked at least once without each other store.
for stores in "" "consul etcd etcd3" "consul kubernetes raft" "etcd kubernetes zookeeper" "etcd3 raft zookeeper"; do
    echo "with the stores \"$stores\""
    # With test-libraries selected, every set uses the libraries that clippy has already checked.
    cargo check --locked --quiet --package howdah --package test-libraries --no-default-features --features "$stores"
done
