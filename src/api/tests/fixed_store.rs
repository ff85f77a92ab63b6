//! A store for the tests of the API and of `ctl`.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use howdah_core::cluster::{Cluster, ConfigDocument, Leader, Member};
use howdah_core::types::Revision;
use howdah_member::dcs::{Dcs, DcsError, Document, Expect, Freshness, Lease, Refusal, Write};
use howdah_stores::Backend;
use tokio::sync::watch;

/// What a store does when it is asked.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Answers {
    Well,
    Refuses,
    Never,
}

/// A store with one snapshot, writes applied to it.
pub(crate) struct FixedStore {
    pub(crate) cluster: Mutex<Cluster>,
    pub(crate) groups: Mutex<BTreeMap<u32, Cluster>>,
    pub(crate) written: Mutex<Vec<(Document, String, Expect)>>,
    pub(crate) loads: AtomicUsize,
    /// This many of the first reads fail.
    pub(crate) failing_loads: AtomicUsize,
    /// Its reference count shows how many requests are waiting for a store that never answers.
    pub(crate) asking: Arc<()>,
    answers: Answers,
    changes: watch::Sender<u64>,
}

impl FixedStore {
    pub(crate) fn new(cluster: Cluster) -> Arc<FixedStore> {
        Arc::new(FixedStore {
            cluster: Mutex::new(cluster),
            groups: Mutex::default(),
            written: Mutex::default(),
            loads: AtomicUsize::new(0),
            failing_loads: AtomicUsize::new(0),
            asking: Arc::default(),
            answers: Answers::Well,
            changes: watch::channel(0).0,
        })
    }

    pub(crate) fn that(answers: Answers) -> Arc<FixedStore> {
        let store = FixedStore::new(Cluster::default());
        let mut store = Arc::into_inner(store).unwrap();
        store.answers = answers;
        Arc::new(store)
    }

    fn error() -> DcsError {
        DcsError {
            store: "fixed".into(),
            detail: "unplugged".into(),
            refuses: false,
        }
    }
}

#[async_trait::async_trait]
impl Dcs for FixedStore {
    fn store(&self) -> &'static str {
        "fixed"
    }

    async fn load(&self, _: Freshness) -> Result<Cluster, DcsError> {
        if self.loads.fetch_add(1, Ordering::SeqCst) < self.failing_loads.load(Ordering::SeqCst) {
            return Err(FixedStore::error());
        }
        match self.answers {
            Answers::Well => Ok(self.cluster.lock().unwrap().clone()),
            Answers::Refuses => Err(FixedStore::error()),
            Answers::Never => {
                let _asking = self.asking.clone();
                std::future::pending().await
            }
        }
    }

    async fn load_groups(&self) -> Result<BTreeMap<u32, Cluster>, DcsError> {
        Ok(self.groups.lock().unwrap().clone())
    }

    fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    async fn acquire(&self) -> Write<Lease> {
        Write::Refused(Refusal::Precondition)
    }

    async fn adopt(&self, _: &Leader) -> Write<Lease> {
        Write::Refused(Refusal::Precondition)
    }

    async fn take_over(&self, _: &Leader) -> Write<Lease> {
        Write::Refused(Refusal::Precondition)
    }

    async fn take(&self) -> Write<Lease> {
        Write::Refused(Refusal::Precondition)
    }

    async fn renew(&self, _: &Lease) -> Write {
        Write::Refused(Refusal::Precondition)
    }

    async fn release(&self, _: Lease) -> Write {
        Write::Refused(Refusal::Precondition)
    }

    async fn hand_over(&self, lease: Lease, _: &Member) -> (Write, Option<Lease>) {
        (Write::Refused(Refusal::Precondition), Some(lease))
    }

    async fn put_member(&self, _: &str) -> Write {
        Write::Done(())
    }

    async fn delete_member(&self) -> Write {
        Write::Done(())
    }

    async fn put(&self, document: Document, value: &str, expect: Expect) -> Write<Revision> {
        if self.answers != Answers::Well {
            return Write::Unknown(FixedStore::error());
        }
        let mut cluster = self.cluster.lock().unwrap();
        let current = match document {
            Document::Config => cluster.config_revision,
            Document::Failover => cluster.failover_revision,
            _ => None,
        };
        if matches!(expect, Expect::At(revision) if Some(revision) != current) {
            return Write::Refused(Refusal::Precondition);
        }
        self.written
            .lock()
            .unwrap()
            .push((document, value.to_owned(), expect));
        let revision = Revision(current.map_or(1, |revision| revision.0 + 1));
        match document {
            Document::Config => {
                cluster.config = howdah_core::cluster::wire::parse_config(value)
                    .map(|data| ConfigDocument { data, revision });
                cluster.config_revision = Some(revision);
            }
            Document::Failover => {
                cluster.failover = howdah_core::cluster::wire::parse_failover(value, revision);
                cluster.failover_revision = Some(revision);
            }
            _ => {}
        }
        Write::Done(revision)
    }

    async fn delete(&self, _: Document, _: Expect) -> Write {
        Write::Done(())
    }

    async fn delete_cluster(&self) -> Write {
        Write::Done(())
    }

    fn set_timings(&self, _: Duration, _: Duration) {}
}

impl Backend for FixedStore {}
