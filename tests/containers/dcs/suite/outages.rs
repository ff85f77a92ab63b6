//! Cases in which the store is away, slow or loses its answers.

use std::cell::RefCell;
use std::time::Duration;

use anyhow::{Context, ensure};
use futures_util::future::select_ok;
use howdah_member::dcs::{Document, Expect, Freshness, Lease, Write};
use howdah_stores::Store;
use howdah_support::clock;

use super::{Outcome, watched};
use crate::harness::{
    Cut, Harness, acquired, document, done, eventually, latest, name, notified, refused, unknown,
};

pub(super) async fn unreachable_refused(h: &dyn Harness) -> Outcome {
    unreachable(h, Cut::Refused).await
}

pub(super) async fn unreachable_silent(h: &dyn Harness) -> Outcome {
    unreachable(h, Cut::Silent).await
}

async fn unreachable(h: &dyn Harness, how: Cut) -> Outcome {
    let (a, b) = (h.open("a").await, h.open("b").await);
    done(
        a.put(Document::Status, r#"{"optime":1}"#, Expect::Anything)
            .await,
    )?;
    let lease = acquired(&a).await?;
    a.load(Freshness::Recent).await?;
    h.cut("a", how).await;
    let bound = h.retry_timeout() + Duration::from_secs(1);
    let limit = |what| format!("{what} takes longer than retry_timeout");
    let read = tokio::time::timeout(bound, a.load(Freshness::Latest))
        .await
        .context(limit("load"))?;
    ensure!(read.is_err(), "read through a broken connection");
    let write = a.put(Document::Status, r#"{"optime":2}"#, Expect::Anything);
    unknown(
        tokio::time::timeout(bound, write)
            .await
            .context(limit("put"))?,
    )?;
    unknown(
        tokio::time::timeout(bound, a.renew(&lease))
            .await
            .context(limit("renew"))?,
    )?;
    unknown(
        tokio::time::timeout(bound, a.put_member("{}"))
            .await
            .context(limit("put_member"))?,
    )?;
    let acquire = tokio::time::timeout(bound, a.acquire())
        .await
        .context(limit("acquire"))?;
    ensure!(
        !matches!(acquire, Write::Done(_)),
        "acquired through a broken connection"
    );
    latest(&b)
        .await
        .context("the other member's connection is whole")?;
    h.mend("a").await;
    let mut waited = Duration::ZERO;
    while a.load(Freshness::Latest).await.is_err() {
        h.elapse(Duration::from_millis(100)).await;
        waited += Duration::from_millis(100);
        ensure!(waited < Duration::from_secs(20), "does not recover");
    }
    done(
        a.put(Document::Status, r#"{"optime":3}"#, Expect::Anything)
            .await,
    )?;
    ensure!(a.load(Freshness::Recent).await?.status.optime.0 == 3);
    Ok(())
}

pub(super) async fn answers_lost(h: &dyn Harness) -> Outcome {
    let (a, b) = (h.open("a").await, h.open("b").await);
    done(a.put_member(&document(1)).await)?;
    h.cut("a", Cut::AnswersLost).await;
    unknown(a.acquire().await)?;
    h.mend("a").await;
    // The request may or may not have been applied, and may still be applied after its timeout. Either way, `a` must end up as the leader.
    let mut waited = Duration::ZERO;
    let lease = loop {
        let answer = match a
            .load(Freshness::Latest)
            .await
            .map(|cluster| cluster.leader)
        {
            Ok(Some(leader)) => {
                ensure!(leader.name == name("a"));
                a.adopt(&leader).await
            }
            Ok(None) => a.acquire().await,
            Err(error) => Write::Unknown(error),
        };
        if let Write::Done(lease) = answer {
            break lease;
        }
        h.elapse(Duration::from_millis(100)).await;
        waited += Duration::from_millis(100);
        ensure!(waited < Duration::from_secs(20), "does not recover");
    };
    refused(b.acquire().await)?;
    done(a.renew(&lease).await)
}

/// A member whose answers are delayed can still write, and keeps its lease and its member key.
pub(super) async fn slow_server(h: &dyn Harness) -> Outcome {
    let (a, b) = (h.open("a").await, h.open("b").await);
    // A server that has just started is slow even without the added delay.
    eventually("a first answer", async || latest(&a).await.ok()).await?;
    h.cut("a", Cut::Late(100)).await;
    done(a.put_member(&document(1)).await).context("member")?;
    let lease = acquired(&a).await?;
    let put = a.put(Document::Config, r#"{"ttl":1}"#, Expect::Absent);
    let first = done(put.await).context("config")?;
    // On a busy machine a call may time out, which is harmless. Only a refusal means that the lease is lost.
    let goes_on = async || {
        let renewed = match a.renew(&lease).await {
            Write::Done(()) => a.put_member(&document(1)).await,
            other => other,
        };
        match renewed {
            Write::Done(()) => latest(&a).await.ok().map(Ok),
            Write::Refused(refusal) => Some(Err(refusal)),
            Write::Unknown(_) => None,
        }
    };
    let mut waited = Duration::ZERO;
    while waited < h.ttl() * 2 {
        let seen = eventually("a renewal", goes_on).await?;
        ensure!(seen.is_ok_and(|cluster| cluster.is_led_by(&name("a"))));
        h.elapse(h.ttl() / 4).await;
        waited += h.ttl() / 4;
    }
    let put = a.put(Document::Config, r#"{"ttl":2}"#, Expect::At(first));
    done(put.await).context("config")?;
    // Renew right before each check, so that `b` does not see a lease that has just expired.
    ensure!(eventually("a renewal", goes_on).await?.is_ok());
    refused(b.acquire().await)?;
    ensure!(eventually("a renewal", goes_on).await?.is_ok());
    ensure!(latest(&b).await?.leader_member().is_some());
    Ok(())
}

pub(super) async fn notified_after_reconnect(h: &dyn Harness) -> Outcome {
    let (a, b) = (h.open("a").await, h.open("b").await);
    // Retry the write, because the session of `a` may expire meanwhile and close the connection that the write uses.
    let put = async |optime: u32| {
        let text = format!(r#"{{"optime":{optime}}}"#);
        let written = async || match a.put(Document::Status, &text, Expect::Anything).await {
            Write::Done(_) => Some(()),
            Write::Refused(_) | Write::Unknown(_) => None,
        };
        eventually("a write", written).await
    };
    put(1).await?;
    let mut changes = watched(h, &b).await?;
    h.cut("b", Cut::Refused).await;
    put(2).await?;
    h.elapse(Duration::from_millis(200)).await;
    h.mend("b").await;
    notified(
        h,
        &mut changes,
        Duration::from_secs(30),
        "what happened while the connection was broken",
    )
    .await?;
    let mut waited = Duration::ZERO;
    while !b
        .load(Freshness::Recent)
        .await
        .is_ok_and(|c| c.status.optime.0 == 2)
    {
        h.elapse(Duration::from_millis(100)).await;
        waited += Duration::from_millis(100);
        ensure!(waited < Duration::from_secs(20), "the change is never seen");
    }
    put(3).await?;
    notified(h, &mut changes, h.ttl(), "a change after the reconnect").await
}

/// A server whose disk hangs keeps answering from stale state. Whichever server it is, no member may rely on it for long. The leader must keep its
/// lease, and once the leader is gone, another member must take over in about the usual time.
pub(super) async fn server_that_is_asked_hangs_on_its_disk(h: &dyn Harness) -> Outcome {
    let ensemble = h.ensemble().await?;
    let ttl = ensemble.ttl();
    let mut stores = Vec::new();
    for member in ["n1", "n2", "n3"] {
        stores.push((name(member), ensemble.open(member).await));
    }
    let mut leader = 0;
    let mut lease = acquired(&stores[leader].1).await?;
    let mut hung = 0;
    for server in 0..ensemble.servers() {
        if !ensemble.tolerates_hang_of(server).await? {
            continue;
        }
        ensemble.route_all_to(server);
        // The lease may have expired, because nobody renewed it while the previous server was catching up.
        if !matches!(stores[leader].1.renew(&lease).await, Write::Done(())) {
            lease = acquired(&stores[leader].1).await?;
        }
        for (member, store) in &stores {
            let last = RefCell::new(String::new());
            let led = async || {
                let cluster = store.load(Freshness::Recent).await;
                let put = store.put_member(&document(1)).await;
                *last.borrow_mut() = format!("{cluster:?}, {put:?}");
                done(put).ok()?;
                cluster.ok()?.is_led_by(&stores[leader].0).then_some(())
            };
            eventually("a view of the leader", led)
                .await
                .with_context(|| format!("{member}: {}", last.take()))?;
        }
        ensemble.hang(server).await?;
        let context = || format!("server {server} hangs, {} leads", stores[leader].0);
        kept(&stores[leader].1, &lease, ttl)
            .await
            .with_context(context)?;
        // From here on, the leader makes no more calls.
        let gone = clock::now();
        let others = (0..stores.len()).filter(|at| *at != leader);
        let electing = others.map(|at| Box::pin(elected(&stores[at].1, ttl / 3, at)));
        let ((next, new), _) = tokio::time::timeout(ttl * 5, select_ok(electing))
            .await
            .with_context(context)??;
        let took = clock::now().since(gone);
        // If the hung server is the store's own leader, the others first elect a new one, which gives every lease its full `ttl` again.
        ensure!(took < ttl * 3, "{}: a new one after {took:?}", context());
        (leader, lease) = (next, new);
        ensemble.mend(server).await?;
        hung += 1;
    }
    // At most one server may be skipped because the others cannot work without it.
    ensure!(hung + 1 >= ensemble.servers(), "only {hung} servers hung");
    Ok(())
}

/// Renews a lease, retrying for up to half the `ttl`. An attempt may time out while the store's servers elect their own leader.
pub(super) async fn kept(store: &Store, lease: &Lease, ttl: Duration) -> Outcome {
    let begun = clock::now();
    loop {
        match store.renew(lease).await {
            Write::Done(()) => return Ok(()),
            Write::Unknown(_) if clock::now().since(begun) < ttl / 2 => {}
            other => anyhow::bail!("{other:?}"),
        }
    }
}

/// Checks the leader key once per `turn` and on every notification, and acquires it when it is free.
async fn elected(store: &Store, turn: Duration, at: usize) -> anyhow::Result<(usize, Lease)> {
    let mut changes = store.changes();
    loop {
        let free = store.load(Freshness::Recent).await;
        if free.is_ok_and(|cluster| cluster.is_unlocked())
            && let Write::Done(lease) = store.acquire().await
        {
            return Ok((at, lease));
        }
        // A real member also writes its document in every turn.
        let _ = store.put_member(&document(1)).await;
        let _ = tokio::time::timeout(turn, changes.changed()).await;
    }
}
