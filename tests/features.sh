#!/bin/bash
# Checks that all names in the stores and the main library resolve when stores are left out. For each set of stores, it runs rustc with the arguments that tests/rustc.sh
# recorded, minus the features and crates of the other stores. `make features` compiles and tests each store alone, but takes minutes, because cargo
# builds the dependencies separately for each.
set -eu
cd "$(dirname "$0")/.."
read_into=$(mktemp -d)
trap 'rm -rf "$read_into"' EXIT
# The source reads this variable, which cargo normally sets.
export CARGO_PKG_VERSION=0

# check CRATE STORES
check() {
    mapfile -t noted <"${CARGO_TARGET_DIR:-target}/$1.arguments"
    stores=$2
    has() { case " $stores " in *" $1 "*) ;; *) return 1 ;; esac }
    arguments=()
    option=
    for argument in "${noted[@]:1}"; do
        case $argument in
            # These options are handled together with their value, in the next iteration.
            --cfg | --extern | --out-dir) option=$argument; continue ;;
            --emit=* | --error-format=* | --json=*) continue ;;
        esac
        case $option$argument in
            --out-dir*) argument=$read_into ;;
            '--cfgfeature="all-stores"' | '--cfgfeature="default"') option=; continue ;;
            --cfgfeature=*)
                feature=${argument#*\"}
                feature=${feature%\"}
                case $feature in
                    consul | etcd | etcd3 | kubernetes | raft | zookeeper) has "$feature" || { option=; continue; } ;;
                esac ;;
            --externetcd_client=* | --externtonic=*) has etcd3 || { option=; continue; } ;;
            --externopenraft=* | --externsnow=*) has raft || { option=; continue; } ;;
        esac
        arguments+=(${option:+"$option"} "$argument")
        option=
    done
    # With only dep-info to emit, rustc stops after name resolution.
    "${noted[0]}" "${arguments[@]}" --emit=dep-info || { echo "error: $1 with the stores \"$stores\" alone"; exit 1; }
}

# The first set has no store. The others are chosen so that each store is checked at least once without each other store.
for stores in "" "consul etcd etcd3" "consul kubernetes raft" "etcd kubernetes zookeeper" "etcd3 raft zookeeper"; do
    check howdah_stores "$stores"
    check howdah "$stores"
done
