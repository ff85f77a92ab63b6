//! Tests of the rules themselves. Each injects a fault between Howdah and the programs that it calls, as if Howdah had a bug, and expects a rule to
//! detect it. There is one fault for each rule.

use std::time::Duration;

use crate::ask::TIMEOUT;
use crate::history::{Fault, History, Step};
use crate::rules::Extent;
use crate::run;
use crate::template::Template;

const WRITE: Step = Step::Write(1);
const FULL: Step = Step::Backup { full: true };
/// A restore by time to the first moment that is offered.
const BACK: Step = Step::Restore(3);

pub(crate) fn history(fault: Option<Fault>, steps: &[Step], time_limit: Duration) -> History {
    History {
        keep: Some(2),
        repositories: 1,
        asynchronous: false,
        has_standby: false,
        has_unrelated: false,
        steps: steps.to_vec(),
        fault,
        time_limit,
        extent: Extent::Sample,
    }
}

/// Asserts that the history fails with a message that contains `words`. `seed` decides what is compared at the end.
fn is_found(fault: Fault, steps: &[Step], seed: u64, words: &str) {
    // The timeout is long enough for any step that finishes at all.
    let history = history(Some(fault), steps, Duration::from_secs(40));
    let found = run(&Template::shared(), &history, seed).unwrap_err();
    assert!(found.contains(words), "{found}");
}

#[test]
fn without_a_fault_the_same_histories_keep_the_rules() {
    let steps = [
        WRITE,
        Step::Switch,
        WRITE,
        Step::Switch,
        WRITE,
        FULL,
        WRITE,
        BACK,
        WRITE,
        Step::Undo,
        WRITE,
    ];
    run(&Template::shared(), &history(None, &steps, TIMEOUT), 0).unwrap();
}

#[test]
fn a_second_promotion_in_one_segment_does_not_stall_the_archive() {
    let failover = Step::Failover { lost: 1 };
    let steps = [WRITE, Step::StrayPartial, WRITE, failover, WRITE];
    for asynchronous in [false, true] {
        let history = History {
            asynchronous,
            ..history(None, &steps, TIMEOUT)
        };
        run(&Template::shared(), &history, 0).unwrap();
    }
}

/// pgBackRest's asynchronous processes share one lock. The script holds it during each fetch, as the archiver of a busy leader would.
#[test]
fn a_restore_does_not_wait_for_the_asynchronous_archiver() {
    let busy = r#"case "$*" in *--pg1-path=*archive-get*)
        lock=$(dirname "${1#--config=}")/lock; mkdir -p "$lock"
        PGBACKREST_ARCHIVE_TIMEOUT=2 exec flock "$lock/demo-archive.lock" flock "$lock/demo-archive-1.lock" /usr/bin/pgbackrest "$@" ;;
    esac"#;
    let history = History {
        asynchronous: true,
        ..history(Some(Fault::Pgbackrest(busy)), &[WRITE, WRITE], TIMEOUT)
    };
    run(&Template::shared(), &history, 0).unwrap();
}

#[test]
fn a_segment_that_is_lost_is_found() {
    // Of all archived files, only WAL segments have names that end in a hex digit. No backup must heal the gap.
    let fault = r#"case "$*" in *archive-push*[0-9A-F])
        n=$(cat "$0.count" 2>/dev/null || echo 0); echo $((n + 1)) >"$0.count"; [ "$n" != 1 ] || exit 0 ;;
        *" backup") exit 1 ;;
    esac"#;
    let steps = [
        WRITE,
        Step::Switch,
        WRITE,
        Step::Switch,
        WRITE,
        Step::Switch,
        WRITE,
    ];
    let words = "a new cluster of the end of the archive from repository 1 is offered, and:";
    is_found(Fault::Pgbackrest(fault), &steps, 6, words);
}

fn with_standby(fault: Option<Fault>, steps: &[Step], time_limit: Duration) -> Result<(), String> {
    run(
        &Template::whole(),
        &History {
            has_standby: true,
            ..history(fault, steps, time_limit)
        },
        0,
    )
}

#[test]
fn the_archive_stays_whole_when_leaders_and_volumes_are_lost() {
    let [lost, handed_over] = [true, false].map(|is_lost| Step::NewLeader {
        is_lost,
        lags: true,
    });
    with_standby(
        None,
        &[
            WRITE,
            lost,
            WRITE,
            handed_over,
            WRITE,
            Step::LoseEverything,
            WRITE,
        ],
        TIMEOUT,
    )
    .unwrap();
}

/// The first restore ends on the timeline before the one that it aims for, and the second returns to that one.
#[test]
fn a_standby_follows_restores_back_and_forth_across_a_switchover() {
    let handed_over = Step::NewLeader {
        is_lost: false,
        lags: false,
    };
    with_standby(
        None,
        &[WRITE, handed_over, WRITE, BACK, WRITE, Step::Undo, WRITE],
        TIMEOUT,
    )
    .unwrap();
}

/// With this fault, only the server that has written a segment archives it.
#[test]
fn a_new_leader_that_does_not_archive_for_the_last_one_is_found() {
    let fault = r#"case "$*" in *archive-push*[0-9A-F])
        for file; do :; done; [ ! -e "pg_wal/archive_status/${file##*/}.inherited" ] || exit 0 ;;
    esac"#;
    let steps = [
        WRITE,
        Step::NewLeader {
            is_lost: true,
            lags: true,
        },
    ];
    let found = with_standby(
        Some(Fault::Pgbackrest(fault)),
        &steps,
        Duration::from_secs(60),
    )
    .unwrap_err();
    assert!(
        found.contains("the archive has the last leader's"),
        "{found}"
    );
}

/// With this fault, a cluster that has lost everything finds no backups and begins empty.
#[test]
fn a_cluster_that_does_not_come_back_is_found() {
    let fault = r#"case "$*" in *" info") [ -e "$(dirname "${1#--config=}")/../data/PG_VERSION" ] || { echo '[]'; exit; } ;; esac"#;
    is_found(
        Fault::Pgbackrest(fault),
        &[WRITE, Step::LoseEverything],
        0,
        "a member takes writes",
    );
}

#[test]
fn an_archive_that_stalls_is_found() {
    let fault = r#"case "$*" in *howdah-owner*) ;; *archive-push*) exit 1 ;; esac"#;
    is_found(Fault::Pgbackrest(fault), &[WRITE], 0, "all WAL is archived");
}

#[test]
fn backups_that_are_removed_too_early_are_found() {
    let fault = r#"for word; do
        shift
        case $word in --repo1-retention-full=*) word=--repo1-retention-full=1 ;; esac
        set -- "$@" "$word"
    done"#;
    is_found(
        Fault::Pgbackrest(fault),
        &[WRITE, FULL],
        0,
        "Some(2) full ones to keep",
    );
}

#[test]
fn backups_that_nobody_has_asked_for_are_found() {
    let fault = r#"case "$*" in *" backup") /usr/bin/pgbackrest "$@" ;; esac"#;
    is_found(
        Fault::Pgbackrest(fault),
        &[WRITE, FULL],
        0,
        "with Exactly(1) of them new",
    );
}

#[test]
fn backups_that_are_told_wrongly_are_found() {
    let fault = r#"case "$*" in *" info") /usr/bin/pgbackrest "$@" | sed 's/"label":"2/"label":"1/g'; exit ;; esac"#;
    is_found(
        Fault::Pgbackrest(fault),
        &[WRITE, FULL],
        0,
        "the member tells of the backups",
    );
}

/// The fault resets the WAL of a killed server before it starts again, which loses its last commits.
#[test]
fn rows_that_are_lost_when_the_cluster_goes_on_are_found() {
    let fault = r#"case $(pg_controldata -D "$2") in *"in production"*)
        rm "$2/postmaster.pid"; pg_resetwal -f -D "$2" >/dev/null ;;
    esac"#;
    let steps = [WRITE, Step::Failover { lost: 1 }];
    let words = "the cluster went on with no rows instead of 1 to 1";
    is_found(Fault::Postgres(fault), &steps, 0, words);
}

#[test]
fn a_restore_to_another_moment_is_found() {
    let fault = r#"for word; do
        shift
        case $word in recovery_target_time=*) word=recovery_target_time= ;; esac
        set -- "$@" "$word"
    done"#;
    is_found(
        Fault::Postgres(fault),
        &[WRITE, WRITE, BACK],
        0,
        "the cluster went back to",
    );
}

#[test]
fn a_restore_that_no_backup_follows_is_found() {
    let fault = r#"case "$*" in *" backup") exit 1 ;; esac"#;
    is_found(
        Fault::Pgbackrest(fault),
        &[WRITE, BACK],
        0,
        "a backup is complete",
    );
}

#[test]
fn a_restore_that_is_not_undone_is_found() {
    let fault = r#"for word; do
        shift
        case $word in recovery_target_timeline=*) word=recovery_target_timeline=latest ;; esac
        set -- "$@" "$word"
    done"#;
    is_found(
        Fault::Postgres(fault),
        &[WRITE, BACK, WRITE, Step::Undo],
        0,
        r#"{"undo":true}"#,
    );
}

#[test]
fn a_target_that_is_let_through_is_found() {
    let fault = r#"case "$*" in *repo-ls*) /usr/bin/pgbackrest "$@" | sed 's/"time":1/"time":9/g'; exit ;; esac"#;
    is_found(
        Fault::Pgbackrest(fault),
        &[WRITE],
        1,
        "is not offered, and: 202",
    );
}
