//! The embedded store on three witnesses that run the real `howdah raft-controller`. Members are non-voting clients that connect with a password, as
//! to any other store, and several clusters share the witnesses.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::process::{Command, Stdio};
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use async_trait::async_trait;
use howdah_core::secret::Secret;
use howdah_core::types::MemberName;
use howdah_member::dcs::{Document, Expect, Freshness, Identity, Write};
use howdah_stores::Store;
use howdah_stores::raft::{self, ExternalClient};
use tempfile::TempDir;

use crate::disk::HungDisk;
use crate::harness::{
    Backend, Case, Cut, Ensemble, Harness, acquired, document, done, eventually, latest, one_leads,
    own,
};
use crate::port::free_port;
use crate::proxy::{Proxy, each_goes_silent};
use crate::server::Process;
use crate::wall_clock::{self, ClockCheck, DAY};

const TTL: Duration = Duration::from_secs(4);
const RETRY: Duration = Duration::from_secs(4);
const PASSWORD: &str = "secret";

type Outcome = anyhow::Result<()>;

/// Three processes that keep their data across a restart. They are killed when this is dropped.
struct Witnesses {
    ports: [u16; 3],
    processes: RefCell<[Option<Process>; 3]>,
    directory: TempDir,
}

impl Witnesses {
    async fn start() -> anyhow::Result<Self> {
        let witnesses = Witnesses {
            ports: [free_port(), free_port(), free_port()],
            processes: RefCell::default(),
            directory: TempDir::new()?,
        };
        for index in 0..3 {
            witnesses.run(index)?;
        }
        let store = raft::client(witnesses.addresses(), password(), &identity("", "/any"));
        for _ in 0..20 {
            if store.load(Freshness::Latest).await.is_ok() {
                return Ok(witnesses);
            }
        }
        bail!("three witnesses form no cluster: {}", witnesses.log(0))
    }

    fn run(&self, index: usize) -> Outcome {
        let addresses = self.addresses();
        let others: Vec<&str> = (0..3)
            .filter(|other| *other != index)
            .map(|other| addresses[other].as_str())
            .collect();
        let folder = self.directory.path().join(index.to_string());
        std::fs::create_dir_all(&folder)?;
        let log = std::fs::File::options()
            .create(true)
            .append(true)
            .open(self.directory.path().join(format!("{index}.log")))?;
        let mut command = Command::new(env!("CARGO_BIN_EXE_howdah"));
        command
            .arg("raft-controller")
            .env_clear()
            .env("PATRONI_RAFT_SELF_ADDR", &addresses[index])
            .env("PATRONI_RAFT_PARTNER_ADDRS", others.join(","))
            .env("PATRONI_RAFT_DATA_DIR", folder)
            .env("PATRONI_RAFT_PASSWORD", PASSWORD)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log);
        self.processes.borrow_mut()[index] = Some(Process::of(&mut command)?);
        Ok(())
    }

    /// Kills a witness with SIGKILL.
    fn kill(&self, index: usize) {
        self.processes.borrow_mut()[index].take();
    }

    /// Waits until this witness serves a linearizable read.
    async fn wait_until_serving(&self, index: usize) -> Outcome {
        let address = vec![self.addresses().swap_remove(index)];
        let store = raft::client(address, password(), &identity("", "/own"));
        eventually("its return", async || latest(&store).await.ok()).await?;
        Ok(())
    }

    fn id(&self, index: usize) -> anyhow::Result<u32> {
        let processes = self.processes.borrow();
        Ok(processes[index].as_ref().context("it does not run")?.id())
    }

    fn addresses(&self) -> Vec<String> {
        let address = |port: &u16| format!("127.0.0.1:{port}");
        self.ports.iter().map(address).collect()
    }

    fn log(&self, index: usize) -> String {
        let file = self.directory.path().join(format!("{index}.log"));
        std::fs::read_to_string(file).unwrap_or_default()
    }
}

fn password() -> Option<Secret> {
    Some(Secret::new(PASSWORD))
}

fn identity(name: &str, base: &str) -> Identity {
    Identity {
        name: MemberName::new(name).ok(),
        base: base.to_owned(),
        group: None,
        ttl: TTL,
        retry_timeout: RETRY,
    }
}

/// Runs the whole suite on one set of witnesses.
struct OneSet {
    witnesses: Rc<Witnesses>,
    clusters: Cell<u32>,
}

pub(crate) async fn three() -> anyhow::Result<Rc<dyn Backend>> {
    Ok(Rc::new(OneSet {
        witnesses: Rc::new(Witnesses::start().await?),
        clusters: Cell::new(0),
    }))
}

#[async_trait(?Send)]
impl Backend for OneSet {
    async fn harness(&self, case: &str) -> anyhow::Result<Box<dyn Harness>> {
        self.clusters.set(self.clusters.get() + 1);
        Ok(Box::new(OnWitnesses {
            base: format!("/service/{case}-{}", self.clusters.get()),
            external_client: ExternalClient::new(self.witnesses.addresses(), password()),
            witnesses: Rc::clone(&self.witnesses),
            ways: RefCell::default(),
        }))
    }

    fn own_cases(&self) -> Vec<Case> {
        let mut cases = own![
            server_after_server_fails,
            restart_amid_an_election,
            black_holed_server,
            forbidden_write_is_rejected,
        ];
        cases.extend(wall_clock::cases(own![clock_of_the_server_is_no_matter]));
        cases
    }
}

struct OnWitnesses {
    witnesses: Rc<Witnesses>,
    base: String,
    external_client: ExternalClient,
    /// Each member's proxies, one for each witness.
    ways: RefCell<BTreeMap<String, Vec<Rc<Proxy>>>>,
}

impl OnWitnesses {
    async fn ways(&self, name: &str) -> Vec<Rc<Proxy>> {
        let known = self.ways.borrow().get(name).cloned();
        if let Some(ways) = known {
            return ways;
        }
        let mut ways = Vec::new();
        for address in self.witnesses.addresses() {
            ways.push(Proxy::start(&address).await);
        }
        self.ways.borrow_mut().insert(name.to_owned(), ways.clone());
        ways
    }
}

#[async_trait(?Send)]
impl Harness for OnWitnesses {
    fn ttl(&self) -> Duration {
        TTL
    }

    fn retry_timeout(&self) -> Duration {
        RETRY
    }

    fn too_large(&self) -> Option<(usize, &'static str)> {
        Some((1_048_576, "1048576"))
    }

    fn has_sessions(&self) -> bool {
        false
    }

    async fn open(&self, name: &str) -> Store {
        let ways = self.ways(name).await;
        let addresses = ways.iter().map(|way| way.address.to_string()).collect();
        raft::client(addresses, password(), &identity(name, &self.base))
    }

    async fn cut(&self, name: &str, how: Cut) {
        for way in self.ways(name).await {
            way.cut(how);
        }
    }

    async fn mend(&self, name: &str) {
        for way in self.ways(name).await {
            way.mend().await;
        }
    }

    async fn kill_session(&self, session: &str) {
        self.external_client.end_session(session).await.unwrap();
    }

    async fn put_raw(&self, relative: &str, value: &str) {
        let key = format!("{}/{relative}", self.base);
        self.external_client.put(&key, value).await.unwrap();
    }

    fn has_ensemble(&self) -> bool {
        true
    }

    async fn ensemble(&self) -> anyhow::Result<Box<dyn Ensemble>> {
        Ok(Box::new(OnDisks {
            witnesses: Witnesses::start().await?,
            hung: RefCell::default(),
        }))
    }
}

/// A separate set of witnesses whose disks can be made to hang.
struct OnDisks {
    /// Declared first so that it is dropped first: waiting for a traced process to exit also waits for its tracer.
    hung: RefCell<BTreeMap<usize, HungDisk>>,
    witnesses: Witnesses,
}

#[async_trait(?Send)]
impl Ensemble for OnDisks {
    fn servers(&self) -> usize {
        self.witnesses.ports.len()
    }

    fn ttl(&self) -> Duration {
        TTL
    }

    async fn open(&self, name: &str) -> Store {
        open(&self.witnesses, name)
    }

    async fn hang(&self, server: usize) -> Outcome {
        let hung = HungDisk::of(self.witnesses.id(server)?).await?;
        self.hung.borrow_mut().insert(server, hung);
        Ok(())
    }

    async fn mend(&self, server: usize) -> Outcome {
        drop(self.hung.borrow_mut().remove(&server));
        self.witnesses.wait_until_serving(server).await
    }
}

fn open(witnesses: &Witnesses, name: &str) -> Store {
    raft::client(witnesses.addresses(), password(), &identity(name, "/own"))
}

/// Each witness in turn is killed and restarted, including the Raft leader.
async fn server_after_server_fails() -> Outcome {
    let witnesses = Witnesses::start().await?;
    let (a, b) = (open(&witnesses, "a"), open(&witnesses, "b"));
    for store in [&a, &b] {
        store.set_timings(Duration::from_secs(30), RETRY * 2);
    }
    let lease = acquired(&a).await?;
    for index in 0..3 {
        witnesses.kill(index);
        eventually("a renewal", async || {
            matches!(a.renew(&lease).await, Write::Done(())).then_some(())
        })
        .await
        .with_context(|| format!("witness {index} is down"))?;
        done(a.put_member(&document(1)).await)?;
        let text = format!(r#"{{"optime":{index}}}"#);
        done(a.put(Document::Status, &text, Expect::Anything).await)?;
        let seen = latest(&b).await?;
        ensure!(seen.status.optime.0 == u64::try_from(index)? && seen.leader_member().is_some());
        witnesses.run(index)?;
        // The witness must be back before the next one is killed, or the quorum is lost.
        witnesses.wait_until_serving(index).await?;
    }
    Ok(())
}

/// All witnesses are killed and restarted during an election.
async fn restart_amid_an_election() -> Outcome {
    let witnesses = Witnesses::start().await?;
    let contenders = ["a", "b", "c"].map(|name| open(&witnesses, name));
    one_leads(contenders, RETRY, async {
        for index in 0..3 {
            witnesses.kill(index);
        }
        for index in 0..3 {
            witnesses.run(index)?;
        }
        Ok(())
    })
    .await
}

/// Each of three addresses in turn silently drops all traffic.
async fn black_holed_server() -> Outcome {
    let witnesses = Witnesses::start().await?;
    let mut proxies = Vec::new();
    for address in witnesses.addresses() {
        proxies.push(Proxy::start(&address).await);
    }
    let ways = proxies.iter().map(|way| way.address.to_string()).collect();
    let store = raft::client(ways, password(), &identity("a", "/own"));
    let writer = open(&witnesses, "b");
    store.set_timings(Duration::from_secs(30), RETRY * 2);
    each_goes_silent(&store, &writer, &proxies).await
}

/// A client with the wrong password can neither read nor write.
async fn forbidden_write_is_rejected() -> Outcome {
    let witnesses = Witnesses::start().await?;
    let wrong = Some(Secret::new("another"));
    let stranger = raft::client(witnesses.addresses(), wrong, &identity("a", "/own"));
    let put = stranger.put(Document::Config, "{}", Expect::Anything).await;
    let Write::Unknown(error) = put else {
        bail!("{put:?}");
    };
    ensure!(error.to_string().contains("raft.password"), "{error}");
    ensure!(stranger.load(Freshness::Latest).await.is_err());
    ensure!(latest(&open(&witnesses, "b")).await?.config.is_none());
    Ok(())
}

/// One witness has the right time, one is ahead and one is behind.
async fn clock_of_the_server_is_no_matter() -> Outcome {
    let witnesses = Witnesses::start().await?;
    let (a, b) = (open(&witnesses, "a"), open(&witnesses, "b"));
    let trial = ClockCheck {
        leader: &a,
        other: &b,
        ttl: TTL,
        set: async |ahead| {
            wall_clock::set(witnesses.id(0)?, ahead).await?;
            wall_clock::set(witnesses.id(1)?, -ahead).await?;
            Ok(ahead)
        },
    };
    trial.all().await?;
    // The timestamp of a witness's shutdown message proves that its clock really was shifted.
    wall_clock::set(witnesses.id(1)?, DAY).await?;
    let id = i32::try_from(witnesses.id(1)?)?;
    let id = rustix::process::Pid::from_raw(id).context("no process")?;
    rustix::process::kill_process(id, rustix::process::Signal::TERM)?;
    let last = eventually("its last words", async || {
        let log = witnesses.log(1);
        let last = log.lines().find(|line| line.contains("stops"))?;
        Some(last.to_owned())
    })
    .await?;
    let day = chrono::Utc::now() + chrono::TimeDelta::seconds(DAY);
    let day = day.format("%Y-%m-%d").to_string();
    ensure!(last.starts_with(&day), "{last:?} is not of {day}");
    Ok(())
}
