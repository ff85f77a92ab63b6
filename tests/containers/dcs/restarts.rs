//! Cases in which a store's only server is killed and comes back. Each store starts a server of its own for them.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use howdah_core::cluster::Cluster;
use howdah_member::dcs::{Document, Expect, Freshness, Write};
use howdah_stores::Store;

use crate::harness::{
    RETRY, acquired, document, done, eventually, latest, name, one_leads, refused,
};

pub(crate) trait Restartable: Sized {
    /// Whether the first renewal of a lease that the server has forgotten is refused.
    const REFUSES_AT_ONCE: bool = true;
    /// Whether the error of a read from a dead server has its address.
    const NAMES_ITS_ADDRESS: bool = true;
    /// The `ttl` that outlasts a restart, if the usual one does not.
    const RESTART_TTL: Option<Duration> = None;

    async fn started() -> Result<Self>;
    fn store(&self, name: &str) -> Store;
    fn client_address(&self) -> String;
    fn kill_it(&self);
    fn wipe_it(&self) -> Result<()>;
    /// Starts the killed server, and waits until it is ready.
    async fn revive(&self) -> Result<()>;
    /// Writes `{}` to the key `config`, as an outside client would.
    async fn put_config(&self) -> Result<()>;
}

pub(crate) async fn restarted_server<S: Restartable>() -> Result<()> {
    let server = S::started().await?;
    let store = server.store("a");
    if let Some(ttl) = S::RESTART_TTL {
        store.set_timings(ttl, RETRY);
    }
    done(store.put_member(&document(1)).await)?;
    let lease = acquired(&store).await?;
    store.load(Freshness::Recent).await?;
    server.kill_it();
    ensure!(matches!(store.renew(&lease).await, Write::Unknown(_)));
    if S::NAMES_ITS_ADDRESS {
        let error = latest(&store).await.err().context("read from nobody")?;
        ensure!(
            format!("{error:#}").contains(&server.client_address()),
            "{error:#}"
        );
    }
    server.revive().await?;
    // A restarted server gives every session its full `ttl` again.
    eventually("renewal", async || {
        matches!(store.renew(&lease).await, Write::Done(())).then_some(())
    })
    .await?;
    let mut changes = store.changes();
    changes.borrow_and_update();
    server.put_config().await?;
    tokio::time::timeout(Duration::from_secs(15), changes.changed()).await??;
    eventually("the new config", async || {
        store.load(Freshness::Recent).await.ok()?.config
    })
    .await?;
    Ok(())
}

pub(crate) async fn restart_amid_an_election<S: Restartable>() -> Result<()> {
    let server = S::started().await?;
    let contenders = ["a", "b", "c"].map(|name| server.store(name));
    one_leads(contenders, RETRY, async {
        server.kill_it();
        server.revive().await
    })
    .await
}

/// The server comes back without its data, so its revisions are lower than those that the member has seen.
pub(crate) async fn history_begins_anew<S: Restartable>() -> Result<()> {
    let server = S::started().await?;
    let store = server.store("a");
    for _ in 0..20 {
        done(store.put(Document::Config, "{}", Expect::Anything).await)?;
    }
    let lease = acquired(&store).await?;
    server.kill_it();
    server.wipe_it()?;
    server.revive().await?;
    let cluster = eventually("a read", async || latest(&store).await.ok()).await?;
    ensure!(cluster == Cluster::default(), "{cluster:?}");
    if S::REFUSES_AT_ONCE {
        refused(store.renew(&lease).await)?;
    } else {
        eventually("the refusal", async || {
            matches!(store.renew(&lease).await, Write::Refused(_)).then_some(())
        })
        .await?;
    }
    done(store.put_member(&document(1)).await)?;
    acquired(&store).await?;
    eventually("a recent read", async || {
        let cluster = store.load(Freshness::Recent).await.ok()?;
        cluster.is_led_by(&name("a")).then_some(())
    })
    .await
}
