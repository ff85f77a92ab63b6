//! What the suite needs to test a store: connections for many members, control of time, fault injection, and writes from an outside client.

use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use anyhow::{Context, bail};
use async_trait::async_trait;
use howdah_core::cluster::{Cluster, Member, wire};
use howdah_core::types::MemberName;
use howdah_member::dcs::{Freshness, Identity, Lease, Refusal, Write};
use howdah_stores::Store;
use tokio::sync::watch;

/// The server or servers of a store, on which cases create their clusters.
#[async_trait(?Send)]
pub(crate) trait Backend {
    /// Creates a fresh cluster for one case.
    async fn harness(&self, case: &str) -> anyhow::Result<Box<dyn Harness>>;

    /// How many cases the server can handle concurrently.
    fn at_once(&self) -> usize {
        1000
    }

    /// Whether the shared suite runs on this backend. If not, only its own cases run.
    fn is_store(&self) -> bool {
        true
    }

    /// The cases that are specific to this backend.
    fn own_cases(&self) -> Vec<Case> {
        Vec::new()
    }
}

/// How a connection is broken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cut {
    /// Connections are refused or reset.
    Refused,
    /// All traffic is dropped, without an error.
    Silent,
    /// Requests arrive, but their answers are dropped.
    AnswersLost,
    /// Everything arrives, but each answer is delayed by this many milliseconds, as from a busy or distant server.
    Late(u64),
}

/// One cluster in a store.
#[async_trait(?Send)]
pub(crate) trait Harness {
    /// The `ttl` that new store handles start with.
    fn ttl(&self) -> Duration {
        TTL
    }

    /// The timeout of every store call.
    fn retry_timeout(&self) -> Duration {
        RETRY
    }

    /// Whether a member's ephemeral keys all belong to one session.
    fn has_sessions(&self) -> bool {
        true
    }

    /// Whether a member's document expires when the member stops renewing it.
    fn members_expire(&self) -> bool {
        true
    }

    /// Whether the leader key can be transferred to another member in one transaction.
    fn can_hand_over(&self) -> bool {
        true
    }

    /// Whether the parent paths of a key are keys too.
    fn folders_are_keys(&self) -> bool {
        false
    }

    /// Connects to the store as a new process of this member. An empty name connects as `ctl`.
    async fn open(&self, name: &str) -> Store;

    /// Lets time pass. The default sleeps, because real servers use the real clock.
    async fn elapse(&self, by: Duration) {
        tokio::time::sleep(by).await;
    }

    /// Breaks the connections of all processes of this member.
    async fn cut(&self, name: &str, how: Cut);

    /// Restores the connections that `cut` broke.
    async fn mend(&self, name: &str);

    /// Ends a session, given its ID as a snapshot shows it.
    async fn kill_session(&self, session: &str);

    /// Writes a key directly, as an outside client would.
    async fn put_raw(&self, relative: &str, value: &str);

    /// A document size in bytes that the store must refuse, and the limit that the error must name.
    fn too_large(&self) -> Option<(usize, &'static str)> {
        None
    }

    /// How many requests the members have sent so far, or `None` if they cannot be counted.
    fn requests(&self) -> Option<u64> {
        None
    }

    /// The most requests that an idle cluster of three may send per minute at the default timings. It is no more than Patroni sends.
    fn requests_when_idle(&self) -> u64 {
        0
    }

    /// Whether [`Harness::ensemble`] can be called.
    fn has_ensemble(&self) -> bool {
        false
    }

    /// Starts a new set of replicated servers.
    async fn ensemble(&self) -> anyhow::Result<Box<dyn Ensemble>> {
        bail!("there is none")
    }
}

/// Replicated servers of a store, each with a disk that can be made to hang. They stop when this is dropped.
#[async_trait(?Send)]
pub(crate) trait Ensemble {
    /// The number of servers.
    fn servers(&self) -> usize;

    /// The `ttl` that new store handles start with.
    fn ttl(&self) -> Duration;

    /// Connects as a new process of this member, with the usual configuration for several servers.
    async fn open(&self, name: &str) -> Store;

    /// Whether the other servers keep working while this server's disk hangs.
    async fn tolerates_hang_of(&self, _server: usize) -> anyhow::Result<bool> {
        Ok(true)
    }

    /// Routes all members to this server, for stores whose clients would not reach each server in turn anyway.
    fn route_all_to(&self, _server: usize) {}

    /// Blocks this server's disk flushes. The process keeps running and answers requests that need no disk.
    async fn hang(&self, server: usize) -> anyhow::Result<()>;

    /// Unblocks the server's disk and waits until the server has caught up.
    async fn mend(&self, server: usize) -> anyhow::Result<()>;
}

pub(crate) type Run =
    for<'a> fn(&'a dyn Harness) -> Pin<Box<dyn Future<Output = anyhow::Result<()>> + 'a>>;

/// What a case requires of the store or the machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Needs {
    Nothing,
    /// The clock of a process can be set.
    Clock,
    /// A member's ephemeral keys all belong to one session.
    Sessions,
    /// A member's document expires when the member stops renewing it.
    Expiry,
    /// The store can run on several servers whose disks can be made to hang.
    Ensemble,
    /// Requests can be counted.
    Counting,
    /// The servers refuse large documents.
    Limit,
}

/// One case of the suite.
#[derive(Clone, Copy)]
pub(crate) struct Case {
    pub(crate) name: &'static str,
    pub(crate) needs: Needs,
    pub(crate) run: Run,
}

/// The timings that store handles start with.
pub(crate) const TTL: Duration = Duration::from_secs(4);
pub(crate) const RETRY: Duration = Duration::from_secs(3);

/// A member of the cluster at `base`, or `ctl` for an empty name.
pub(crate) fn identity(name: &str, base: &str) -> Identity {
    Identity {
        name: MemberName::new(name).ok(),
        base: base.to_owned(),
        group: None,
        ttl: TTL,
        retry_timeout: RETRY,
    }
}

/// The polling interval.
pub(crate) const STEP: Duration = Duration::from_millis(50);

pub(crate) fn name(text: &str) -> MemberName {
    MemberName::new(text).unwrap()
}

/// A member document that contains only a WAL position.
pub(crate) fn document(position: u64) -> String {
    let mut member = Member::unknown(name("unused"));
    member.xlog_location = Some(howdah_core::types::Lsn(position));
    wire::member_text(&member)
}

/// Returns the value of a write, and fails unless the write succeeded.
pub(crate) fn done<T>(write: Write<T>) -> anyhow::Result<T> {
    match write {
        Write::Done(value) => Ok(value),
        Write::Refused(refusal) => bail!("refused ({refusal:?}) instead of done"),
        Write::Unknown(error) => bail!("unknown ({error}) instead of done"),
    }
}

/// Fails unless the write was refused because its precondition did not hold.
pub(crate) fn refused<T>(write: Write<T>) -> anyhow::Result<()> {
    match write {
        Write::Refused(Refusal::Precondition) => Ok(()),
        Write::Refused(other) => bail!("refused for the wrong reason: {other:?}"),
        Write::Done(_) => bail!("done instead of refused"),
        Write::Unknown(error) => bail!("unknown ({error}) instead of refused"),
    }
}

/// Fails unless the outcome of the write is unknown.
pub(crate) fn unknown<T>(write: Write<T>) -> anyhow::Result<()> {
    match write {
        Write::Unknown(_) => Ok(()),
        Write::Done(_) => bail!("done instead of unknown"),
        Write::Refused(refusal) => bail!("refused ({refusal:?}) instead of unknown"),
    }
}

/// Acquires the leader key, which must succeed.
pub(crate) async fn acquired(store: &Store) -> anyhow::Result<Lease> {
    done(store.acquire().await).context("acquire")
}

/// A linearizable snapshot.
pub(crate) async fn latest(store: &Store) -> anyhow::Result<Cluster> {
    Ok(store.load(Freshness::Latest).await?)
}

/// Polls the store until a snapshot satisfies `wanted`.
pub(crate) async fn load_until(
    harness: &dyn Harness,
    store: &Store,
    within: Duration,
    what: &str,
    wanted: impl Fn(&Cluster) -> bool,
) -> anyhow::Result<Cluster> {
    let mut waited = Duration::ZERO;
    loop {
        let cluster = latest(store).await?;
        if wanted(&cluster) {
            return Ok(cluster);
        }
        if waited > within {
            bail!("no {what} within {within:?}: {cluster:?}");
        }
        harness.elapse(STEP).await;
        waited += STEP;
    }
}

/// Waits for an unseen change notification and marks it as seen.
pub(crate) async fn notified(
    harness: &dyn Harness,
    changes: &mut watch::Receiver<u64>,
    within: Duration,
    what: &str,
) -> anyhow::Result<()> {
    let mut waited = Duration::ZERO;
    while !changes.has_changed()? {
        if waited > within {
            bail!("no notification of {what} within {within:?}");
        }
        harness.elapse(STEP).await;
        waited += STEP;
    }
    changes.mark_unchanged();
    changes.borrow_and_update();
    Ok(())
}

/// Polls `probe` until it returns a value. Gives up after 300 attempts, 100 ms apart.
pub(crate) async fn eventually<T>(
    what: &str,
    mut probe: impl AsyncFnMut() -> Option<T>,
) -> anyhow::Result<T> {
    for _ in 0..300 {
        if let Some(value) = probe().await {
            return Ok(value);
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    anyhow::bail!("{what} does not come about")
}

/// Checks that reads fail because of the server's certificate. It retries, because the first handshake can time out on a busy machine.
pub(crate) async fn rejects_certificate(store: &Store) -> anyhow::Result<()> {
    let mut reasons = Vec::new();
    for _ in 0..10 {
        match store.load(Freshness::Latest).await {
            Ok(_) => bail!("trusted a stranger"),
            Err(error) if error.to_string().contains("certificate") => return Ok(()),
            Err(error) => reasons.push(error.to_string()),
        }
    }
    bail!("the certificate is never named as the reason: {reasons:?}")
}

/// Runs an election during a server restart. Each contender retries until it knows the result, and exactly one must win.
pub(crate) async fn one_leads(
    contenders: [Store; 3],
    retry: Duration,
    restart: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<()> {
    for store in &contenders {
        store.set_timings(Duration::from_secs(30), retry);
        // Open the connections before the election starts.
        latest(store).await?;
    }
    let asking = futures_util::future::join_all(contenders.iter().map(wins));
    // The random delay makes the server die before, during or after the requests, depending on the run.
    let delay = Duration::from_millis(rand::random_range(0..20));
    let restart = async {
        tokio::time::sleep(delay).await;
        restart.await
    };
    let limit = Duration::from_secs(60);
    let (verdicts, restarted) =
        tokio::time::timeout(limit, async { tokio::join!(asking, restart) })
            .await
            .with_context(|| format!("the server died after {delay:?}"))?;
    restarted?;
    let verdicts: Vec<Option<Lease>> = verdicts.into_iter().collect::<anyhow::Result<_>>()?;
    let won: Vec<usize> = (0..verdicts.len())
        .filter(|index| verdicts[*index].is_some())
        .collect();
    anyhow::ensure!(
        won.len() == 1,
        "{won:?} have won; the server died after {delay:?}"
    );
    for (store, lease) in contenders.iter().zip(&verdicts) {
        match lease {
            Some(lease) => done(store.renew(lease).await).context("the winner renews")?,
            None => refused(store.acquire().await)?,
        }
    }
    Ok(())
}

/// Competes for the leader key until the winner is known. Returns the lease if this member won.
async fn wins(store: &Store) -> anyhow::Result<Option<Lease>> {
    loop {
        match store.acquire().await {
            Write::Done(lease) => return Ok(Some(lease)),
            Write::Refused(Refusal::Rejected(reason)) => bail!("rejected: {reason}"),
            // This member may have won in an attempt whose answer was lost.
            Write::Refused(Refusal::Precondition) | Write::Unknown(_) => {}
        }
        if let Ok(cluster) = store.load(Freshness::Latest).await
            && let Some(leader) = cluster.leader
        {
            match store.adopt(&leader).await {
                Write::Done(lease) => return Ok(Some(lease)),
                Write::Refused(_) => return Ok(None),
                Write::Unknown(_) => {}
            }
        }
        tokio::time::sleep(STEP).await;
    }
}

/// Lists the cases that are specific to one store. They ignore the harness and set up their own servers.
macro_rules! own {
    ($($case:ident $(::<$server:ty>)?),* $(,)?) => {
        vec![$(Case {
            name: stringify!($case),
            needs: $crate::harness::Needs::Nothing,
            run: |_| Box::pin($case$(::<$server>)?()),
        }),*]
    };
}
pub(crate) use own;

/// The etcd section of a reloaded configuration, with these credentials.
#[cfg(any(feature = "etcd", feature = "etcd3"))]
pub(crate) fn reloaded(user: &str, password: &str) -> howdah_config::Etcd {
    howdah_config::Etcd {
        endpoints: vec!["http://elsewhere:2379".to_owned()],
        srv: None,
        srv_suffix: None,
        https: false,
        use_proxies: false,
        username: Some(user.to_owned()),
        password: Some(howdah_core::secret::Secret::new(password)),
        tls: howdah_config::TlsFiles::default(),
    }
}
