//! Delegates a backup from the leader to a replica. Meanwhile the leader runs a pgBackRest server that accepts only that replica.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use howdah_config::Backup;
use howdah_config::backup::Source;
use howdah_core::backoff::Backoff;
use howdah_peers::{Client, Members};
use howdah_postgres::Settings;
use howdah_support::clock;
use howdah_view::backups::inventory::{Kind, Repository};
use howdah_view::backups::replica::{Progress, Server, Task, TlsIdentity, candidates, listens_on};
use hyper::Method;
use tokio::sync::watch;

use super::standby::LEADER_POLL_TIMEOUT;
use super::tls_identity::write_tls_files;
use crate::context::Context;
use crate::options::{Address, WorkDirectory};
use crate::pgbackrest;

/// The first and the longest interval between two requests for progress. The first is short because the backup may be small.
const POLL_INTERVALS: Backoff = Backoff::millis(500, 5000);
/// The timeout of a request for progress.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// How long it may take until files that another host wrote to a shared directory are visible here.
const FILE_VISIBILITY_TIMEOUT: Duration = Duration::from_secs(90);

/// What the leader needs to find and reach the replicas.
#[derive(Clone)]
pub(super) struct Delegate {
    pub(super) context: Context,
    pub(super) tls_identity: watch::Receiver<Option<Arc<TlsIdentity>>>,
}

/// A replica that can be asked to make a backup.
struct Replica {
    name: String,
    api_url: String,
    certificate: String,
    client: Client,
}

/// The backup to make.
#[derive(Clone, Copy)]
pub(super) struct BackupSpec<'a> {
    pub(super) backup: &'a Backup,
    pub(super) settings: &'a Settings,
    pub(super) there: &'a Repository,
    pub(super) kind: Kind,
    pub(super) kept: u32,
}

impl Delegate {
    /// Has a replica make the backup, if that is configured. Returns `false` if no replica made it, so that the leader has to.
    pub(super) async fn make(&self, spec: BackupSpec<'_>) -> bool {
        if spec.backup.from != Source::Replica {
            return false;
        }
        let tls_identity = self.tls_identity.borrow().clone();
        let Some(tls_identity) = tls_identity else {
            // `tls_identity::keep` has already logged why there is no certificate.
            return false;
        };
        for replica in self.replicas() {
            let name = &replica.name;
            tracing::info!("backups: {name} will take the backup");
            match self.request_backup(&replica, spec, &tls_identity).await {
                Ok(()) => return true,
                Err(reason) => tracing::warn!("backups: {name} cannot make it: {reason}"),
            }
        }
        tracing::info!("backups: no replica can take the backup, so the leader takes it");
        false
    }

    fn replicas(&self) -> Vec<Replica> {
        let view = self.context.view.get();
        let Some(cluster) = view.current_cluster(clock::now()) else {
            return Vec::new();
        };
        let client = self.context.client.clone();
        let members = Members::new(client, view.scope(), cluster.system_ids());
        let able = candidates(cluster, view.name()).into_iter();
        let replicas = able.filter_map(|it| {
            Some(Replica {
                name: it.name.to_string(),
                api_url: it.api_url.clone()?,
                certificate: it.certificate.clone()?,
                client: members.member(&it.name),
            })
        });
        replicas.collect()
    }

    async fn request_backup(
        &self,
        replica: &Replica,
        spec: BackupSpec<'_>,
        tls_identity: &Arc<TlsIdentity>,
    ) -> Result<(), String> {
        let BackupSpec {
            backup, settings, ..
        } = spec;
        let address = Address::of(backup, &settings.data_dir);
        let files = write_tls_files(tls_identity, &replica.certificate, &settings.data_dir).await;
        let files = files.map_err(said)?;
        let has_ipv6 = tokio::fs::read_to_string("/proc/net/if_inet6").await;
        let has_ipv6 = has_ipv6.is_ok_and(|interfaces| !interfaces.is_empty());
        let listen = listens_on(&settings.listen_addresses, &tls_identity.host, has_ipv6);
        let serving = pgbackrest::serve(&address, settings, (listen, backup.port), &files);
        let task = self.task(spec, tls_identity);
        // Leaving the `select!` ends the pgBackRest server, and with it whatever the replica is still doing.
        tokio::select! {
            failure = serving => return Err(format!(
                "cannot accept its connection at {listen}, port {} (PATRONI_BACKUP_PORT): {failure}",
                backup.port
            )),
            made = follow(replica, task) => made?,
        }
        await_new(&address, spec.there).await
    }

    fn task(&self, spec: BackupSpec<'_>, tls_identity: &TlsIdentity) -> Task {
        let settings = spec.settings;
        let (postgresql_port, socket_dir) = pgbackrest::local_server(settings);
        Task {
            id: format!("{:016x}", rand::random::<u64>()),
            is_new: true,
            leader: self.context.view.get().name().to_string(),
            certificate: tls_identity.certificate.clone(),
            kind: spec.kind,
            repository: spec.there.number,
            keep: spec.kept,
            server: Server {
                host: tls_identity.host.clone(),
                port: spec.backup.port,
                configuration: WorkDirectory::of(&settings.data_dir).configuration(),
                data_dir: settings.data_dir.clone(),
                postgresql_port,
                socket_dir,
                user: settings.superuser.username.clone(),
                database: settings.database.clone(),
            },
        }
    }
}

fn said(error: impl Display) -> String {
    error.to_string()
}

/// Asks the replica to begin the backup, and polls until it is done.
async fn follow(replica: &Replica, mut task: Task) -> Result<(), String> {
    let mut heard = clock::now();
    let mut backoff = POLL_INTERVALS;
    loop {
        let body = serde_json::to_string(&task).map_err(said)?;
        let asking = replica.client.call(
            Method::POST,
            &replica.api_url,
            "replica_backup",
            Some(&body),
            REQUEST_TIMEOUT,
        );
        let silent = match asking.await {
            Ok(answer) if answer.status == 200 => {
                match serde_json::from_str(&answer.body).map_err(said)? {
                    Progress::Running => {}
                    Progress::Done => return Ok(()),
                    Progress::Failed(reason) => return Err(reason),
                }
                heard = clock::now();
                task.is_new = false;
                None
            }
            // Once the backup has begun, a 5xx answer from a briefly busy server is no reason to give it up.
            Ok(answer) if task.is_new || answer.status < 500 => {
                return Err(format!("it answers {}: {}", answer.status, answer.body));
            }
            Ok(answer) => Some(answer.body),
            Err(error) => Some(said(error)),
        };
        if let Some(reason) = silent.filter(|_| clock::now().since(heard) > LEADER_POLL_TIMEOUT) {
            return Err(reason);
        }
        tokio::time::sleep(backoff.step()).await;
    }
}

/// Waits until the replica's backup is visible in this member's repository. A backup that is not visible here would be made again and again.
async fn await_new(address: &Address, before: &Repository) -> Result<(), String> {
    let is_new = |there: &Repository| {
        let mut backups = there.backups().iter();
        there.number == before.number
            && backups.any(|made| before.backups().iter().all(|it| it.label != made.label))
    };
    let until = clock::now() + FILE_VISIBILITY_TIMEOUT;
    loop {
        let there = pgbackrest::info(address).await;
        if there.is_ok_and(|it| it.repositories.iter().any(is_new)) {
            return Ok(());
        }
        if clock::now() > until {
            return Err(
                "it took a backup that this member cannot see: check that both use the same repository"
                    .to_owned(),
            );
        }
        tokio::time::sleep(POLL_INTERVALS.after(u32::MAX)).await;
    }
}
