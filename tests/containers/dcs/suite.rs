//! The shared cases: what every store must do, expressed through the `Dcs` trait.

mod outages;

use std::time::Duration;

use anyhow::{Context, ensure};
use futures_util::future::join_all;
use howdah_core::cluster::Initialize;
use howdah_member::dcs::{Document, Expect, Freshness, Refusal, Write};
use howdah_stores::Store;
use howdah_support::clock;
use tokio::time::Instant;

use crate::harness::{
    Case, Harness, Needs, acquired, document, done, latest, load_until, name, notified, refused,
};
use outages::{
    answers_lost, notified_after_reconnect, server_that_is_asked_hangs_on_its_disk, slow_server,
    unreachable_refused, unreachable_silent,
};

type Outcome = anyhow::Result<()>;

macro_rules! cases {
    ($($(#[$needs:ident])? $case:ident),* $(,)?) => {
        vec![$(Case {
            name: stringify!($case),
            needs: cases!(@needs $($needs)?),
            run: |harness| Box::pin($case(harness)),
        }),*]
    };
    (@needs needs_sessions) => { Needs::Sessions };
    (@needs needs_expiry) => { Needs::Expiry };
    (@needs needs_ensemble) => { Needs::Ensemble };
    (@needs needs_counting) => { Needs::Counting };
    (@needs needs_limit) => { Needs::Limit };
    (@needs) => { Needs::Nothing };
}

pub(crate) fn cases() -> Vec<Case> {
    cases![
        acquire_race,
        acquire_sees_foreign_holder,
        #[needs_sessions]
        acquire_is_no_backdoor_for_a_namesake,
        take_gives_a_lease_that_can_be_renewed,
        renew_keeps_my_key,
        renew_foreign_key_is_refused,
        renew_expired_key_is_refused,
        release_only_mine,
        release_then_acquire,
        adopt_after_restart,
        adopt_only_mine,
        take_over_from_a_silent_holder,
        take_over_of_what_has_changed_is_refused,
        take_over_of_what_another_has_just_seen,
        hand_over_to_a_live_member,
        #[needs_expiry]
        hand_over_to_a_dead_session,
        hand_over_of_a_lost_key,
        put_anything,
        put_absent,
        put_at_revision,
        initialize_written_again_makes_a_late_write_fail,
        delete_conditions,
        a_document_made_again_is_another_one,
        #[needs_limit]
        a_document_that_is_too_large_is_refused_with_the_limit,
        initialize_race,
        #[needs_expiry]
        member_expires,
        member_is_kept_by_put_member,
        #[needs_sessions]
        member_is_rebound_after_session_loss,
        delete_member_removes_mine,
        ttl_change_at_run_time,
        watch_leader,
        watch_leader_expiry,
        watch_without_a_name,
        watch_documents,
        watch_member,
        recent_contains_own_writes,
        recent_follows_others,
        latest_sees_others_at_once,
        groups_are_read_together,
        malformed_documents,
        ctl_has_no_keys,
        delete_cluster_removes_everything,
        unreachable_refused,
        unreachable_silent,
        answers_lost,
        slow_server,
        notified_after_reconnect,
        #[needs_ensemble]
        server_that_is_asked_hangs_on_its_disk,
        #[needs_counting]
        idle_cluster_asks_for_little,
    ]
}

async fn acquire_race(h: &dyn Harness) -> Outcome {
    let mut stores = Vec::new();
    for index in 0..4 {
        stores.push(h.open(&format!("node{index}")).await);
    }
    let outcomes = join_all(stores.iter().map(|store| store.acquire())).await;
    let winners: Vec<_> = outcomes
        .iter()
        .enumerate()
        .filter(|(_, outcome)| matches!(outcome, Write::Done(_)))
        .map(|(index, _)| index)
        .collect();
    ensure!(winners.len() == 1, "{outcomes:?}");
    let losers = outcomes
        .iter()
        .filter(|o| matches!(o, Write::Refused(Refusal::Precondition)))
        .count();
    ensure!(losers == 3, "{outcomes:?}");
    for store in &stores {
        let cluster = latest(store).await?;
        ensure!(cluster.is_led_by(&name(&format!("node{}", winners[0]))));
    }
    Ok(())
}

async fn acquire_sees_foreign_holder(h: &dyn Harness) -> Outcome {
    let store = h.open("a").await;
    h.put_raw("leader", "somebody").await;
    refused(store.acquire().await)
}

async fn acquire_is_no_backdoor_for_a_namesake(h: &dyn Harness) -> Outcome {
    let first = h.open("a").await;
    let lease = acquired(&first).await?;
    refused(h.open("a").await.acquire().await)?;
    done(first.renew(&lease).await)
}

async fn take_gives_a_lease_that_can_be_renewed(h: &dyn Harness) -> Outcome {
    let store = h.open("a").await;
    let lease = done(store.take().await)?;
    ensure!(latest(&store).await?.is_led_by(&name("a")));
    done(store.renew(&lease).await)
}

async fn renew_keeps_my_key(h: &dyn Harness) -> Outcome {
    let store = h.open("a").await;
    let lease = acquired(&store).await?;
    for _ in 0..4 {
        h.elapse(h.ttl() / 2).await;
        done(store.renew(&lease).await)?;
        ensure!(latest(&store).await?.is_led_by(&name("a")));
    }
    Ok(())
}

async fn renew_foreign_key_is_refused(h: &dyn Harness) -> Outcome {
    let store = h.open("a").await;
    let lease = acquired(&store).await?;
    h.put_raw("leader", "b").await;
    refused(store.renew(&lease).await)?;
    ensure!(latest(&store).await?.is_led_by(&name("b")));
    Ok(())
}

async fn renew_expired_key_is_refused(h: &dyn Harness) -> Outcome {
    let (a, b) = (h.open("a").await, h.open("b").await);
    let lease = acquired(&a).await?;
    h.elapse(h.ttl() / 2).await;
    ensure!(latest(&b).await?.is_led_by(&name("a")), "gone too early");
    load_until(h, &b, h.ttl() * 2, "expiry", |c| c.is_unlocked()).await?;
    refused(a.renew(&lease).await)?;
    ensure!(
        latest(&a).await?.is_unlocked(),
        "renewing recreated the key"
    );
    let other = acquired(&b).await?;
    refused(a.renew(&lease).await)?;
    done(b.renew(&other).await)
}

async fn release_only_mine(h: &dyn Harness) -> Outcome {
    let (a, b) = (h.open("a").await, h.open("b").await);
    let lease = acquired(&a).await?;
    load_until(h, &b, h.ttl() * 2, "expiry", |c| c.is_unlocked()).await?;
    acquired(&b).await?;
    refused(a.release(lease).await)?;
    ensure!(latest(&a).await?.is_led_by(&name("b")));
    Ok(())
}

async fn release_then_acquire(h: &dyn Harness) -> Outcome {
    let (a, b) = (h.open("a").await, h.open("b").await);
    done(a.put_member(&document(1)).await)?;
    let lease = acquired(&a).await?;
    done(a.release(lease).await)?;
    let cluster = latest(&b).await?;
    ensure!(cluster.is_unlocked());
    ensure!(
        cluster.members.contains_key(&name("a")),
        "the member went with the lock"
    );
    let lease = acquired(&b).await?;
    done(b.release(lease).await)?;
    acquired(&a).await?;
    Ok(())
}

async fn adopt_after_restart(h: &dyn Harness) -> Outcome {
    let before = h.open("a").await;
    done(before.put_member(&document(1)).await)?;
    acquired(&before).await?;
    let after = h.open("a").await;
    done(after.put_member(&document(2)).await)?;
    let leader = latest(&after).await?.leader.context("no leader")?;
    let lease = done(after.adopt(&leader).await)?;
    for _ in 0..3 {
        // The old process renews nothing, so the keys survive only if they have moved to the new one.
        h.elapse(h.ttl() / 2).await;
        done(after.renew(&lease).await)?;
        done(after.put_member(&document(1)).await)?;
        let cluster = latest(&after).await?;
        ensure!(cluster.is_led_by(&name("a")) && cluster.leader_member().is_some());
    }
    done(after.release(lease).await)
}

async fn adopt_only_mine(h: &dyn Harness) -> Outcome {
    let (a, b) = (h.open("a").await, h.open("b").await);
    let lease = acquired(&a).await?;
    let leader = latest(&b).await?.leader.context("no leader")?;
    refused(b.adopt(&leader).await)?;
    done(a.renew(&lease).await)?;
    done(a.release(lease).await)?;
    refused(a.adopt(&leader).await)?;
    ensure!(
        latest(&a).await?.is_unlocked(),
        "adopting recreated the key"
    );
    Ok(())
}

/// The key is taken from a silent holder whose lease has not expired yet.
async fn take_over_from_a_silent_holder(h: &dyn Harness) -> Outcome {
    let (a, b) = (h.open("a").await, h.open("b").await);
    done(a.put_member(&document(1)).await)?;
    let old = acquired(&a).await?;
    let from = latest(&b).await?.leader.context("no leader")?;
    let lease = done(b.take_over(&from).await)?;
    ensure!(latest(&a).await?.is_led_by(&name("b")));
    refused(a.renew(&old).await)?;
    refused(a.release(old).await)?;
    for _ in 0..3 {
        // The new lease must not depend on the former holder's session.
        h.elapse(h.ttl() / 2).await;
        done(b.renew(&lease).await)?;
        ensure!(latest(&a).await?.is_led_by(&name("b")));
    }
    done(b.release(lease).await)
}

async fn take_over_of_what_has_changed_is_refused(h: &dyn Harness) -> Outcome {
    let (a, b, c) = (h.open("a").await, h.open("b").await, h.open("c").await);
    let lease = acquired(&a).await?;
    let seen = latest(&b).await?.leader.context("no leader")?;
    done(a.release(lease).await)?;
    refused(b.take_over(&seen).await)?;
    ensure!(latest(&b).await?.is_unlocked(), "it made the key again");
    // The key that `b` saw becomes outdated when its holder acquires it again.
    let lease = acquired(&a).await?;
    refused(b.take_over(&seen).await)?;
    done(a.renew(&lease).await)?;
    let seen = latest(&b).await?.leader.context("no leader")?;
    done(c.take_over(&seen).await)?;
    refused(b.take_over(&seen).await)?;
    ensure!(latest(&a).await?.is_led_by(&name("c")));
    Ok(())
}

/// A member can take the key over before its own watch has delivered the key's last change.
async fn take_over_of_what_another_has_just_seen(h: &dyn Harness) -> Outcome {
    let (a, b, c) = (h.open("a").await, h.open("b").await, h.open("c").await);
    acquired(&a).await?;
    for store in [&b, &a].into_iter().cycle().take(20) {
        let seen = latest(&c).await?.leader.context("no leader")?;
        done(store.take_over(&seen).await)?;
    }
    Ok(())
}

async fn hand_over_to_a_live_member(h: &dyn Harness) -> Outcome {
    let (a, b) = (h.open("a").await, h.open("b").await);
    done(a.put_member(&document(1)).await)?;
    done(b.put_member(&document(2)).await)?;
    let lease = acquired(&a).await?;
    let candidate = latest(&a).await?.members[&name("b")].clone();
    let (outcome, lease) = a.hand_over(lease, &candidate).await;
    if !h.can_hand_over() {
        ensure!(matches!(outcome, Write::Refused(_)), "{outcome:?}");
        return done(a.renew(&lease.context("the lease is lost")?).await);
    }
    done(outcome)?;
    ensure!(lease.is_none());
    let leader = latest(&b).await?.leader.context("no leader")?;
    ensure!(leader.name == name("b"));
    let lease = done(b.adopt(&leader).await)?;
    for _ in 0..3 {
        h.elapse(h.ttl() / 2).await;
        done(b.renew(&lease).await)?;
        ensure!(latest(&a).await?.is_led_by(&name("b")));
    }
    done(b.release(lease).await)
}

async fn hand_over_to_a_dead_session(h: &dyn Harness) -> Outcome {
    let (a, b) = (h.open("a").await, h.open("b").await);
    done(b.put_member(&document(2)).await)?;
    let mut lease = acquired(&a).await?;
    let candidate = latest(&a).await?.members[&name("b")].clone();
    if let Some(session) = &candidate.session {
        h.kill_session(session).await;
    } else {
        let mut waited = Duration::ZERO;
        while latest(&a).await?.members.contains_key(&name("b")) {
            h.elapse(h.ttl() / 4).await;
            waited += h.ttl() / 4;
            done(a.renew(&lease).await)?;
            ensure!(waited < h.ttl() * 3, "the member does not expire");
        }
    }
    for session in [candidate.session.clone(), None, Some("nonsense".to_owned())] {
        let mut dead = candidate.clone();
        dead.session = session;
        let (outcome, kept) = a.hand_over(lease, &dead).await;
        ensure!(matches!(outcome, Write::Refused(_)), "{outcome:?}");
        lease = kept.context("the lease is lost")?;
        done(a.renew(&lease).await)?;
    }
    ensure!(latest(&b).await?.is_led_by(&name("a")));
    Ok(())
}

async fn hand_over_of_a_lost_key(h: &dyn Harness) -> Outcome {
    let (a, b) = (h.open("a").await, h.open("b").await);
    done(b.put_member(&document(2)).await)?;
    let lease = acquired(&a).await?;
    let candidate = latest(&a).await?.members[&name("b")].clone();
    h.put_raw("leader", "c").await;
    let (outcome, _) = a.hand_over(lease, &candidate).await;
    ensure!(matches!(outcome, Write::Refused(_)), "{outcome:?}");
    ensure!(latest(&b).await?.is_led_by(&name("c")));
    Ok(())
}

async fn put_anything(h: &dyn Harness) -> Outcome {
    let store = h.open("a").await;
    let first = done(
        store
            .put(Document::Status, r#"{"optime":1}"#, Expect::Anything)
            .await,
    )?;
    let second = done(
        store
            .put(Document::Status, r#"{"optime":2}"#, Expect::Anything)
            .await,
    )?;
    ensure!(first != second);
    ensure!(latest(&store).await?.status.optime.0 == 2);
    for document in [
        Document::Initialize,
        Document::Config,
        Document::Sync,
        Document::Failover,
        Document::History,
        Document::Failsafe,
        Document::Primaries,
        Document::LegacyOptime,
    ] {
        done(store.put(document, "{}", Expect::Anything).await).context(document.key())?;
    }
    Ok(())
}

async fn put_absent(h: &dyn Harness) -> Outcome {
    let store = h.open("a").await;
    done(
        store
            .put(Document::Sync, r#"{"leader":"a"}"#, Expect::Absent)
            .await,
    )?;
    refused(
        store
            .put(Document::Sync, r#"{"leader":"b"}"#, Expect::Absent)
            .await,
    )?;
    ensure!(latest(&store).await?.sync.leader == Some(name("a")));
    Ok(())
}

async fn initialize_written_again_makes_a_late_write_fail(h: &dyn Harness) -> Outcome {
    let (a, b) = (h.open("a").await, h.open("b").await);
    let (old, new) = ("7000000000000000001", "7000000000000000002");
    let first = done(a.put(Document::Initialize, old, Expect::Absent).await)?;
    ensure!(latest(&b).await?.initialize_revision == Some(first));
    let second = done(b.put(Document::Initialize, old, Expect::At(first)).await)?;
    refused(a.put(Document::Initialize, new, Expect::At(first)).await)?;
    ensure!(latest(&a).await?.initialize_revision == Some(second));
    Ok(())
}

async fn put_at_revision(h: &dyn Harness) -> Outcome {
    let (a, b) = (h.open("a").await, h.open("b").await);
    let first = done(
        a.put(Document::Config, r#"{"ttl":1}"#, Expect::Absent)
            .await,
    )?;
    ensure!(
        latest(&b).await?.config_revision == Some(first),
        "the returned revision is not the read one"
    );
    let second = done(
        b.put(Document::Config, r#"{"ttl":2}"#, Expect::At(first))
            .await,
    )?;
    refused(
        a.put(Document::Config, r#"{"ttl":3}"#, Expect::At(first))
            .await,
    )?;
    let config = latest(&a).await?.config.context("no config")?;
    ensure!(config.revision == second && config.data["ttl"] == 2);
    // Updating the synchronous state takes several dependent writes in one turn.
    let third = done(
        a.put(Document::Config, r#"{"ttl":4}"#, Expect::At(second))
            .await,
    )?;
    done(
        a.put(Document::Config, r#"{"ttl":5}"#, Expect::At(third))
            .await,
    )?;
    refused(a.put(Document::History, "[]", Expect::At(third)).await)
        .context("a revision of nothing")
}

async fn delete_conditions(h: &dyn Harness) -> Outcome {
    let store = h.open("a").await;
    let first = done(
        store
            .put(Document::Sync, r#"{"leader":"a"}"#, Expect::Anything)
            .await,
    )?;
    let second = done(
        store
            .put(Document::Sync, r#"{"leader":"b"}"#, Expect::Anything)
            .await,
    )?;
    refused(store.delete(Document::Sync, Expect::At(first)).await)?;
    ensure!(latest(&store).await?.sync.leader == Some(name("b")));
    done(store.delete(Document::Sync, Expect::At(second)).await)?;
    ensure!(latest(&store).await?.sync.leader.is_none());
    done(store.put(Document::Initialize, "", Expect::Absent).await)?;
    ensure!(latest(&store).await?.initialize == Initialize::InProgress);
    done(store.delete(Document::Initialize, Expect::Anything).await)?;
    ensure!(latest(&store).await?.initialize == Initialize::Absent);
    Ok(())
}

/// A conditional write based on a deleted document must not affect a new document with the same key.
async fn a_document_made_again_is_another_one(h: &dyn Harness) -> Outcome {
    let (a, b) = (h.open("a").await, h.open("b").await);
    let put = async |value: &str| done(b.put(Document::Config, value, Expect::Absent).await);
    let first = put(r#"{"ttl":1}"#).await?;
    done(b.delete(Document::Config, Expect::At(first)).await)?;
    let second = put(r#"{"ttl":2}"#).await?;
    ensure!(first != second, "both are {first:?}");
    refused(
        a.put(Document::Config, r#"{"ttl":3}"#, Expect::At(first))
            .await,
    )?;
    refused(a.delete(Document::Config, Expect::At(first)).await)?;
    let config = latest(&a).await?.config.context("no config")?;
    ensure!(config.revision == second && config.data["ttl"] == 2);
    Ok(())
}

async fn a_document_that_is_too_large_is_refused_with_the_limit(h: &dyn Harness) -> Outcome {
    let (a, ctl) = (h.open("a").await, h.open("").await);
    let (size, limit) = h.too_large().context("no limit")?;
    let lease = acquired(&a).await?;
    let large = format!(r#"{{"x":"{}"}}"#, "y".repeat(size));
    let first = done(a.put(Document::Config, "{}", Expect::Absent).await)?;
    for (store, expect) in [(&a, Expect::At(first)), (&ctl, Expect::Anything)] {
        let began = clock::now();
        let why = match store.put(Document::Config, &large, expect).await {
            Write::Refused(Refusal::Rejected(why)) => why,
            Write::Unknown(error) => error.detail,
            other => anyhow::bail!("{other:?}"),
        };
        ensure!(why.contains(limit), "{why:.600}");
        let took = clock::now().since(began);
        ensure!(took < h.retry_timeout(), "it took {took:?}");
    }
    done(a.renew(&lease).await)?;
    done(
        a.put(Document::Config, r#"{"ttl":1}"#, Expect::At(first))
            .await,
    )?;
    Ok(())
}

async fn initialize_race(h: &dyn Harness) -> Outcome {
    let (a, b) = (h.open("a").await, h.open("b").await);
    let outcomes = tokio::join!(
        a.put(Document::Initialize, "", Expect::Absent),
        b.put(Document::Initialize, "", Expect::Absent)
    );
    let won = [&outcomes.0, &outcomes.1]
        .iter()
        .filter(|outcome| matches!(outcome, Write::Done(_)))
        .count();
    ensure!(won == 1, "{outcomes:?}");
    Ok(())
}

async fn member_expires(h: &dyn Harness) -> Outcome {
    let (a, b) = (h.open("a").await, h.open("b").await);
    done(a.put_member(&document(7)).await)?;
    let member = latest(&b)
        .await?
        .members
        .remove(&name("a"))
        .context("no member")?;
    ensure!(member.xlog_location.map(|l| l.0) == Some(7));
    h.elapse(h.ttl() / 2).await;
    ensure!(
        latest(&b).await?.members.contains_key(&name("a")),
        "gone too early"
    );
    load_until(h, &b, h.ttl() * 2, "expiry", |c| c.members.is_empty()).await?;
    done(a.put_member(&document(7)).await)?;
    ensure!(
        latest(&b).await?.members.contains_key(&name("a")),
        "not recreated"
    );
    Ok(())
}

async fn member_is_kept_by_put_member(h: &dyn Harness) -> Outcome {
    let (a, b) = (h.open("a").await, h.open("b").await);
    for turn in 0..4 {
        // The document changes only every other turn, because an unchanged document must be kept alive too.
        done(a.put_member(&document(1 + turn / 2)).await)?;
        h.elapse(h.ttl() / 2).await;
        ensure!(
            latest(&b).await?.members.contains_key(&name("a")),
            "lost in turn {turn}"
        );
    }
    let position = latest(&b).await?.members[&name("a")].xlog_location;
    ensure!(position.map(|l| l.0) == Some(2));
    Ok(())
}

async fn member_is_rebound_after_session_loss(h: &dyn Harness) -> Outcome {
    let a = h.open("a").await;
    done(a.put_member(&document(1)).await)?;
    let session = latest(&a).await?.members[&name("a")]
        .session
        .clone()
        .context("no session")?;
    h.kill_session(&session).await;
    load_until(h, &a, h.ttl(), "end of the session", |c| {
        c.members.is_empty()
    })
    .await?;
    for _ in 0..2 {
        // Patroni may fail the turn that notices the lost session. Howdah recreates the key at once, and the second pass must not undo that.
        done(a.put_member(&document(1)).await)?;
        let cluster = latest(&a).await?;
        let member = cluster.members.get(&name("a")).context("not recreated")?;
        ensure!(member.session.as_ref() != Some(&session));
    }
    let lease = acquired(&a).await?;
    done(a.renew(&lease).await)
}

async fn delete_member_removes_mine(h: &dyn Harness) -> Outcome {
    let (a, b) = (h.open("a").await, h.open("b").await);
    done(a.put_member(&document(1)).await)?;
    done(b.put_member(&document(1)).await)?;
    done(a.delete_member().await)?;
    let members = latest(&b).await?.members;
    ensure!(members.len() == 1 && members.contains_key(&name("b")));
    done(a.put_member(&document(1)).await)?;
    ensure!(latest(&b).await?.members.len() == 2);
    Ok(())
}

async fn ttl_change_at_run_time(h: &dyn Harness) -> Outcome {
    let (a, b) = (h.open("a").await, h.open("b").await);
    done(a.put_member(&document(1)).await)?;
    let lease = acquired(&a).await?;
    let longer = h.ttl() * 3;
    a.set_timings(longer, h.retry_timeout());
    done(a.renew(&lease).await)?;
    done(a.put_member(&document(1)).await)?;
    h.elapse(h.ttl() * 2).await;
    let cluster = latest(&b).await?;
    ensure!(
        cluster.is_led_by(&name("a")),
        "the leader key kept its old ttl"
    );
    ensure!(
        cluster.members.contains_key(&name("a")),
        "the member kept its old ttl"
    );
    done(a.renew(&lease).await).context("with the lease from before")?;
    done(a.release(lease).await)
}

async fn watch_leader(h: &dyn Harness) -> Outcome {
    let (a, b) = (h.open("a").await, h.open("b").await);
    let mut changes = watched(h, &b).await?;
    let lease = acquired(&a).await?;
    notified(h, &mut changes, h.ttl() / 2, "acquire").await?;
    done(a.release(lease).await)?;
    load_until(h, &b, h.ttl() / 2, "release", |c| c.is_unlocked()).await?;
    notified(h, &mut changes, h.ttl() / 2, "release").await
}

async fn watch_leader_expiry(h: &dyn Harness) -> Outcome {
    let (a, b) = (h.open("a").await, h.open("b").await);
    acquired(&a).await?;
    let mut changes = watched(h, &b).await?;
    // Other users of the same servers may cause notifications before the expiry.
    loop {
        notified(h, &mut changes, h.ttl() * 3, "expiry").await?;
        if b.load(Freshness::Recent).await?.is_unlocked() {
            return Ok(());
        }
    }
}

/// A connection without a member name, such as a standalone router's, gets the same notifications as a member's.
async fn watch_without_a_name(h: &dyn Harness) -> Outcome {
    let (a, b, nobody) = (h.open("a").await, h.open("b").await, h.open("").await);
    done(a.put_member(&document(1)).await)?;
    // A nameless connection may read before it starts to watch, as `ctl` does.
    ensure!(latest(&nobody).await?.members.len() == 1);
    let mut changes = watched(h, &nobody).await?;
    let lease = acquired(&a).await?;
    notified(h, &mut changes, h.ttl() / 2, "acquire").await?;
    let recent = async |who: &str| {
        let cluster = nobody.load(Freshness::Recent).await?;
        ensure!(cluster.is_led_by(&name(who)), "{cluster:?}");
        anyhow::Ok(())
    };
    recent("a").await?;
    done(a.release(lease).await)?;
    load_until(h, &nobody, h.ttl() / 2, "release", |c| c.is_unlocked()).await?;
    let mut changes = watched(h, &nobody).await?;
    acquired(&b).await?;
    notified(h, &mut changes, h.ttl() / 2, "a failover").await?;
    recent("b").await?;
    let mut changes = watched(h, &nobody).await?;
    done(b.put_member(&document(1)).await)?;
    notified(h, &mut changes, h.ttl() / 2, "a new member").await
}

async fn watch_documents(h: &dyn Harness) -> Outcome {
    let (a, b) = (h.open("a").await, h.open("b").await);
    for document in [Document::Config, Document::Failover, Document::Sync] {
        let mut changes = watched(h, &b).await?;
        done(a.put(document, r#"{"leader":"a"}"#, Expect::Anything).await)?;
        notified(h, &mut changes, h.ttl() / 2, document.key()).await?;
    }
    let mut changes = watched(h, &b).await?;
    done(a.delete(Document::Sync, Expect::Anything).await)?;
    notified(h, &mut changes, h.ttl() / 2, "a deletion").await
}

async fn watch_member(h: &dyn Harness) -> Outcome {
    let (a, b) = (h.open("a").await, h.open("b").await);
    let mut changes = watched(h, &b).await?;
    done(a.put_member(&document(1)).await)?;
    notified(h, &mut changes, h.ttl() / 2, "a new member").await?;
    // Change the state. A new WAL position alone causes no notification, because every member writes one in every turn.
    let mut changes = watched(h, &b).await?;
    done(a.put_member(r#"{"state":"stopped"}"#).await)?;
    notified(h, &mut changes, h.ttl() / 2, "a changed member").await
}

/// Waits until the watch is running and up to date, and returns a receiver with no pending notification.
async fn watched(
    h: &dyn Harness,
    store: &Store,
) -> anyhow::Result<tokio::sync::watch::Receiver<u64>> {
    let mut changes = store.changes();
    // Notifications of earlier changes may still be in flight. They must not be mistaken for the next change.
    let mut waited = Duration::ZERO;
    loop {
        let (recent, latest) = (store.load(Freshness::Recent).await?, latest(store).await?);
        if waited >= Duration::from_millis(200) && recent == latest {
            break;
        }
        ensure!(waited < h.ttl() * 3, "the watch is behind: {recent:?}");
        h.elapse(Duration::from_millis(20)).await;
        waited += Duration::from_millis(20);
    }
    changes.borrow_and_update();
    Ok(changes)
}

async fn recent_contains_own_writes(h: &dyn Harness) -> Outcome {
    let a = h.open("a").await;
    a.load(Freshness::Recent).await?;
    for turn in 0..20 {
        let text = format!(r#"{{"optime":{turn}}}"#);
        done(a.put(Document::Status, &text, Expect::Anything).await)?;
        let seen = a.load(Freshness::Recent).await?.status.optime.0;
        ensure!(seen == turn, "wrote {turn}, read {seen}");
    }
    let lease = acquired(&a).await?;
    ensure!(a.load(Freshness::Recent).await?.is_led_by(&name("a")));
    done(a.put_member(&document(5)).await)?;
    ensure!(a.load(Freshness::Recent).await?.members.len() == 1);
    done(a.release(lease).await)?;
    ensure!(a.load(Freshness::Recent).await?.is_unlocked());
    Ok(())
}

async fn recent_follows_others(h: &dyn Harness) -> Outcome {
    let (a, b) = (h.open("a").await, h.open("b").await);
    for turn in 1..10 {
        let text = format!(r#"{{"optime":{turn}}}"#);
        done(a.put(Document::Status, &text, Expect::Anything).await)?;
        let mut waited = Duration::ZERO;
        while b.load(Freshness::Recent).await?.status.optime.0 != turn {
            h.elapse(crate::harness::STEP).await;
            waited += crate::harness::STEP;
            ensure!(waited < h.ttl(), "turn {turn} never seen");
        }
    }
    Ok(())
}

async fn latest_sees_others_at_once(h: &dyn Harness) -> Outcome {
    let (a, b) = (h.open("a").await, h.open("b").await);
    for turn in 1..20 {
        let text = format!(r#"{{"optime":{turn}}}"#);
        done(a.put(Document::Status, &text, Expect::Anything).await)?;
        ensure!(latest(&b).await?.status.optime.0 == turn);
    }
    Ok(())
}

async fn malformed_documents(h: &dyn Harness) -> Outcome {
    let store = h.open("a").await;
    for key in [
        "initialize",
        "config",
        "status",
        "sync",
        "failover",
        "history",
        "failsafe",
        "members/b",
        "members/",
        "members/c/d",
        "optime/leader",
        "unknown",
        "deep/er/key",
    ] {
        h.put_raw(key, "\u{1}{[not json").await;
    }
    for freshness in [Freshness::Latest, Freshness::Recent] {
        let cluster = store.load(freshness).await?;
        ensure!(cluster.config.is_none() && cluster.config_revision.is_some());
        let members: Vec<&str> = cluster.members.keys().map(|name| name.as_str()).collect();
        // Where parent paths are keys too, writing `members/c/d` also creates the member `c`.
        let expected: &[&str] = if h.folders_are_keys() {
            &["b", "c"]
        } else {
            &["b"]
        };
        ensure!(members == expected, "{members:?}");
        ensure!(
            cluster
                .members
                .values()
                .all(|member| member.state.is_none())
        );
        ensure!(matches!(cluster.initialize, Initialize::Invalid(_)));
        ensure!(cluster.is_unlocked() && cluster.history.is_none() && cluster.failsafe.is_none());
    }
    let revision = latest(&store)
        .await?
        .config_revision
        .context("no revision")?;
    done(
        store
            .put(Document::Config, "{}", Expect::At(revision))
            .await,
    )?;
    Ok(())
}

async fn ctl_has_no_keys(h: &dyn Harness) -> Outcome {
    let (ctl, a) = (h.open("").await, h.open("a").await);
    acquired(&a).await?;
    ensure!(latest(&ctl).await?.is_led_by(&name("a")));
    done(
        ctl.put(Document::Failover, r#"{"member":"a"}"#, Expect::Anything)
            .await,
    )?;
    ensure!(matches!(
        ctl.acquire().await,
        Write::Refused(Refusal::Rejected(_))
    ));
    ensure!(matches!(
        ctl.take().await,
        Write::Refused(Refusal::Rejected(_))
    ));
    ensure!(matches!(
        ctl.put_member("{}").await,
        Write::Refused(Refusal::Rejected(_))
    ));
    ensure!(latest(&a).await?.failover.is_some());
    Ok(())
}

async fn groups_are_read_together(h: &dyn Harness) -> Outcome {
    let store = h.open("a").await;
    ensure!(store.load_groups().await?.is_empty());
    for (key, value) in [
        ("0/leader", "c1"),
        ("0/members/c1", r#"{"state":"running","role":"primary"}"#),
        ("12/leader", "w1"),
        ("12/members/w1", r#"{"state":"running","role":"primary"}"#),
        ("12/members/w2", r#"{"state":"running","role":"replica"}"#),
        // A group number has no leading zero, so this key belongs to no group.
        ("012/leader", "x"),
        ("members/a", "{}"),
    ] {
        h.put_raw(key, value).await;
    }
    let groups = store.load_groups().await?;
    ensure!(groups.keys().eq([&0, &12]), "{groups:?}");
    ensure!(groups[&0].is_led_by(&name("c1")) && groups[&12].is_led_by(&name("w1")));
    ensure!(groups[&0].members.len() == 1 && groups[&12].members.len() == 2);
    ensure!(
        groups[&12]
            .leader_member()
            .is_some_and(|leader| { leader.role == Some(howdah_core::types::Role::Primary) })
    );
    Ok(())
}

async fn delete_cluster_removes_everything(h: &dyn Harness) -> Outcome {
    let (ctl, a) = (h.open("").await, h.open("a").await);
    done(a.put_member(&document(1)).await)?;
    let lease = acquired(&a).await?;
    done(a.put(Document::Config, "{}", Expect::Anything).await)?;
    done(ctl.delete_cluster().await)?;
    let cluster = latest(&a).await?;
    ensure!(
        cluster == howdah_core::cluster::Cluster::default(),
        "{cluster:?}"
    );
    refused(a.renew(&lease).await)?;
    done(a.put_member(&document(1)).await)?;
    acquired(&a).await?;
    Ok(())
}

/// The load of an idle cluster matters, because one store serves many clusters and most of them are idle most of the time.
async fn idle_cluster_asks_for_little(h: &dyn Harness) -> Outcome {
    let stores = [h.open("n1").await, h.open("n2").await, h.open("n3").await];
    let sent = idle_for_a_minute(&stores, || h.requests().unwrap_or_default()).await?;
    let allowed = h.requests_when_idle();
    ensure!(sent <= allowed, "{sent} requests, {allowed} at most");
    Ok(())
}

/// Makes the store calls of three idle agents for one minute at the default timings. Returns the number of requests sent.
pub(crate) async fn idle_for_a_minute(
    stores: &[Store; 3],
    requests: impl Fn() -> u64,
) -> anyhow::Result<u64> {
    const TURN: Duration = Duration::from_secs(10);
    for store in stores {
        store.set_timings(TURN * 3, TURN);
    }
    let [leader, ..] = stores;
    let lease = acquired(leader).await?;
    let turn = async || {
        for (at, store) in stores.iter().enumerate() {
            store.load(Freshness::Recent).await?;
            if at == 0 {
                done(store.renew(&lease).await)?;
            }
            done(store.put_member(&document(1)).await)?;
        }
        anyhow::Ok(())
    };
    // The first turn includes one-time setup, so it is not counted.
    turn().await?;
    let (before, begin) = (requests(), Instant::now());
    for number in 1..=6 {
        tokio::time::sleep_until(begin + TURN * number).await;
        turn().await?;
    }
    Ok(requests() - before)
}
