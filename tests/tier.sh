# shellcheck shell=bash
# Runs one tier and reports on it. tests/run.sh reads this file.

export logs=target/test-logs
total_passed=0 total_failed=0 total_retried=0
broken=
# The process of the running tier.
running=

# tests/testkit/safety.rs marks the failures that are never put down to a busy machine, even if the test passes when it is repeated.
unsafe='broken safety rule: '

# counts LOG: prints the numbers of passed, failed and unselected tests, from the summaries of nextest, Rust's test harness and the `dcs` table.
counts() {
    awk '
        /^(test result: | +Summary \[)/ {
            for (i = 1; i < NF; i++) {
                if ($(i + 1) ~ /^passed/) p += $i
                if ($(i + 1) ~ /^(failed|timed)/) f += $i
                if ($(i + 1) ~ /^skipped/) s += $i
            }
        }
        /^[0-9]+ cases, [0-9]+ failed$/ { p += $1 - $3; f += $3 }
        /^[0-9]+ are left out$/ { s += $1 }
        END { print p + 0, f + 0, s + 0 }' "$1"
}

# passed_in LOG: prints the seconds and the name of each test that has passed.
passed_in() {
    sed -nE 's/^ *(TRY [0-9]+ )?(PASS|LEAK) \[ *([0-9.]+)s\] (\([^)]*\) )?/\3 /p' "$1"
}

# panics LOG: prints the start of each panic, because pages of member logs may follow it.
panics() {
    grep -A 12 'panicked at' "$1" | cut -c 1-400 | head -120 | sed 's/^/    /'
}

# progress NAME: says once a minute how far the running tier is, until it ends.
progress() {
    until timeout 60 tail -s 0.1 --pid="$running" -f /dev/null; do
        echo "    $1 is still running: $(passed_in "$logs/$1.log" | wc -l) passed so far"
    done
}

# tier NAME LIMIT COMMAND…: runs the command, counts its tests and prints one line. A tier without countable results counts as one failure.
tier() {
    local name=$1 limit=$2 log=$logs/$1.log started=$SECONDS passed failed left_out retried status took
    shift 2
    wanted "$name" || return 0
    # The log must exist before `tail` looks for it.
    : >"$log"
    # Run it in the background, because bash delays traps until a foreground command ends.
    timeout --kill-after=20 "$limit" bash -c "$*" >"$log" 2>&1 </dev/null &
    running=$!
    if [ -n "${FOLLOW:-}" ]; then tail -n +1 -f --pid="$running" "$log" & else progress "$name" & fi
    wait "$running"
    status=$?
    running=
    read -r passed failed left_out < <(counts "$log")
    retried=$(grep -cE '^ *FLAKY ' "$log")
    case $name in form) [ $status = 0 ] && passed=1 ;; esac
    if [ $status != 0 ] && [ "$failed" = 0 ]; then failed=1; fi
    if [ $status = 0 ] && [ "$passed" = 0 ]; then failed=1; echo "tier $name ran no test" >>"$log"; fi
    if [ "$failed" = 0 ] && [ "$retried" != 0 ] && grep -qE "$unsafe" "$log"; then
        failed=1
        echo "tier $name: a test broke a safety rule before it passed" >>"$log"
    fi
    [ $status = 124 ] && echo "tier $name: not finished after $limit" >>"$log"
    took=$((SECONDS - started))
    # For a tier that ran as a background job, report the job's own run time instead of the time spent waiting for it.
    [ ! -e "$logs/$name.ended" ] || took=$(cut -d " " -f 2 "$logs/$name.ended")
    total_passed=$((total_passed + passed))
    total_failed=$((total_failed + failed))
    total_retried=$((total_retried + retried))
    passed_in "$log" | sort -rn -o "$logs/times.txt" - "$logs/times.txt"
    left_out=${left_out#0}
    echo "tier $name: $passed passed, $failed failed${left_out:+, $left_out left to ALL=1} ($took s)"
    sed -n 's/^not checked: /    &/p' "$log"
    # Show the write outages that the `interop` tests measured in clusters that mix or swap Howdah and Patroni under load.
    sed -n 's/.*longest time without one \([0-9]* ms\).*/\1/p' "$log" | paste -sd, - | sed -n 's/./    longest times without a write: &/p'
    if [ "$failed" != 0 ]; then
        broken="$broken $name"
        grep -E '^(test .*FAILED|error|---- |Diff in| *(TRY [0-9]+ )?(FAIL|TIMEOUT|TMT) )' "$log" | head -20
        panics "$log"
        tail -n 24 "$log" | cut -c 1-600 | sed 's/^/    /'
    elif [ "$retried" != 0 ]; then
        grep -E '^ *FLAKY ' "$log"
        panics "$log"
    fi
}

# Prints the totals, and fails if a tier has failed.
totals() {
    [ -z "$broken" ] || echo "failed tiers:$broken; their output is in $logs"
    [ "$total_retried" = 0 ] || echo "tests that passed only when repeated: $total_retried; look for FLAKY above"
    echo "took $SECONDS s; the time of each test is in $logs/times.txt"
    echo "$total_passed passed, $total_failed failed"
    [ "$total_failed" = 0 ]
}
