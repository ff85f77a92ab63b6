//! What this node's PostgreSQL should look like: the effective configuration turned into files and arguments. No I/O.
//!
//! A plan is immutable; a change of configuration makes a new one. Jobs hold the plan they started with.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use howdah_config::{Backup, Bootstrap, Config, dynamic};
use howdah_core::ha::observation::{StandbyNames, Upstream};
use howdah_core::secret::Secret;
use howdah_core::types::{MemberName, PgVersion};
use howdah_postgres::LocalHost;
use howdah_postgres::control::Limits;
use howdah_postgres::files::conninfo::{self, PrimaryConninfo};
use howdah_postgres::files::params::{
    self, FollowInputs, Parameters, PendingRestart, ServerInputs, StandbyCluster, SynchronousNames,
};
use howdah_postgres::files::write::{DesiredFiles, Recovery};
use howdah_postgres::files::{promotion_deadline, render};
use howdah_postgres::process::start::Output;
use howdah_postgres::upkeep::copies;

use super::awaited_slots::MemberSlots;
use super::effective::Effective;
use super::refusals::Verdicts;

pub(super) const WAL_INIT_ZERO: &str = "wal_init_zero";
/// The setting that shows, to people and to the next agent, that `default_transaction_read_only` is on for [`Plan::waits_for_standbys`].
pub(super) const AWAITS_STANDBYS: &str = "howdah.awaits_standbys";

/// Everything jobs and observation need to know about this node's PostgreSQL.
#[derive(Debug, Clone, PartialEq)]
pub(in crate::host) struct Plan {
    pub(in crate::host) me: MemberName,
    /// This member's replication slot on other members.
    pub(in crate::host) slot: String,
    pub(in crate::host) scope: String,
    pub(in crate::host) effective: Effective,
    pub(in crate::host) standby_cluster: Option<dynamic::StandbyCluster>,
    /// The `application_name` towards the source of a standby cluster.
    pub(in crate::host) name_at_source: String,
    pub(in crate::host) bootstrap: Bootstrap,
    /// The settings that the `postgres` program lists.
    pub(in crate::host) known_names: Option<Arc<BTreeSet<String>>>,
    /// What the `postgres` program has said about the configured settings.
    pub(in crate::host) verdicts: Arc<Verdicts>,
    /// Synchronous mode is on.
    pub(in crate::host) synchronous: bool,
    /// The cluster is paused.
    pub(in crate::host) is_paused: bool,
    /// Clients may not write until the synchronous standbys have the end of the WAL (`ha::sync::admission`).
    pub(in crate::host) waits_for_standbys: bool,
    /// A server starts without subscriptions and scheduled jobs (`ha::history::fork`).
    pub(in crate::host) is_quiet: bool,
    /// The core's decision about `synchronous_standby_names`, or `None` if there has been none since the agent started.
    pub(in crate::host) standby_names: Option<StandbyNames>,
    /// This node, or one that streams through it, has logical slots: `hot_standby_feedback` is forced on.
    pub(in crate::host) feedback: bool,
    /// The members' slots, for `manage_synchronized_standby_slots`.
    pub(in crate::host) member_slots: MemberSlots,
    /// This standby creates WAL segments without filling them with zeros (`instance::sparse_wal`).
    pub(in crate::host) sparse_wal: bool,
    /// The addresses of the members' servers, by host name (`instance::host_addresses`).
    pub(in crate::host) host_addresses: BTreeMap<String, IpAddr>,
    pub(in crate::host) citus: Option<Citus>,
    /// Where this cluster's backups are.
    pub(in crate::host) backup: Option<Backup>,
    /// The password of the role with which poolers look up users, if there are any.
    pub(in crate::host) pooler_password: Option<Secret>,
}

/// The Citus settings that a server and a new cluster need.
#[derive(Debug, Clone, PartialEq)]
pub(in crate::host) struct Citus {
    pub(in crate::host) database: String,
    /// The address at which the workers reach this node, if it is in the coordinator's group.
    pub(in crate::host) coordinator: Option<(String, u16)>,
}

impl Citus {
    /// Returns `None` if Citus is not configured.
    pub(in crate::host) fn of(config: &Config) -> Option<Citus> {
        let citus = config.citus.as_ref()?;
        let address = &config.postgresql.connect_address;
        let coordinator = (citus.group == crate::host::citus::COORDINATOR)
            .then(|| (address.host.clone(), address.port.unwrap_or(5432)));
        Some(Citus {
            database: citus.database.clone(),
            coordinator,
        })
    }
}

/// How the server is about to run.
#[derive(Debug, Clone)]
pub(in crate::host) enum StartAs<'a> {
    /// As a primary, without recovery settings.
    Primary,
    /// As a standby of this server.
    Standby(&'a Upstream),
    /// As a primary that is already running. The recovery settings that it was started with stay on disk, because PostgreSQL reports their removal as
    /// an error and as pending a restart.
    RunningPrimary,
    /// As a standby of the upstream that the recovery settings on disk name.
    AnyStandby,
    /// In the recovery that a custom bootstrap has prepared, until it ends (spec/postgres-management.md §7.3).
    Restored(&'a Restored),
}

/// The recovery of a custom bootstrap.
#[derive(Debug, Clone)]
pub(in crate::host) struct Restored {
    /// The `recovery_conf` of the bootstrap method's section, if it has one.
    pub(in crate::host) recovery_conf: Option<Parameters>,
    /// Keep the recovery settings that the method has written.
    pub(in crate::host) keep: bool,
    /// What the local replication host resolves to.
    pub(in crate::host) local_addresses: Vec<IpAddr>,
}

impl Restored {
    /// Whether `hot_standby` is off, so that no client can connect before the recovery ends.
    pub(in crate::host) fn without_hot_standby(&self, version: PgVersion) -> bool {
        params::bootstrap_without_hot_standby(self.keep, self.recovery_conf.as_ref(), version)
    }
}

/// The files to write, and the arguments with which to start the server.
#[derive(Debug, Clone)]
pub(in crate::host) struct Layout {
    pub(in crate::host) wanted: DesiredFiles,
    pub(in crate::host) arguments: Vec<String>,
    pub(in crate::host) output: Output,
    pub(in crate::host) raised: PendingRestart,
    pub(in crate::host) problems: Vec<String>,
}

impl Plan {
    /// Returns the files and arguments for this way of running. `limits` are the minimum settings that pg_control demands of a standby.
    pub(in crate::host) fn layout(
        &self,
        version: PgVersion,
        way: &StartAs<'_>,
        limits: Option<Limits>,
    ) -> Layout {
        let major = version.first_of_major();
        let listen = self.effective.settings.listen_addresses.join(",");
        let local_host = match self.effective.settings.local_host() {
            LocalHost::Tcp(host) => host,
            LocalHost::Socket(directory) => directory.display().to_string(),
            LocalHost::DefaultSocket => "localhost".to_owned(),
        };
        let (mut configured, mut refused) = self.usable(&self.effective.parameters);
        let rules = self.effective.pg_hba.as_deref();
        refused.extend(self.effective.extensions.apply(&mut configured, rules));
        if (self.known_names.as_ref())
            .is_some_and(|it| it.contains(super::extensions::OUTPUT_PLUGINS))
        {
            self.effective.extensions.approve_plugins(&mut configured);
        }
        let mut server = params::server_settings(&ServerInputs {
            configured: &configured,
            listen_addresses: &listen,
            port: self.effective.settings.port,
            cluster_name: &self.scope,
            version,
            synchronous_names: self.synchronous_names(),
            control: match way {
                StartAs::Primary | StartAs::RunningPrimary | StartAs::Restored(_) => None,
                StartAs::Standby(_) | StartAs::AnyStandby => limits,
            },
            without_hot_standby: match way {
                StartAs::Restored(restored) => restored.without_hot_standby(version),
                StartAs::Primary
                | StartAs::RunningPrimary
                | StartAs::Standby(_)
                | StartAs::AnyStandby => false,
            },
            force_feedback: self.feedback,
            own_slot: &self.slot,
            citus_local_host: self.citus.as_ref().map(|_| local_host.as_str()),
        });
        if self.effective.manages_awaited_slots {
            self.member_slots
                .follow_standby_names(&mut server.parameters, version);
        }
        if self.sparse_wal && matches!(way, StartAs::Standby(_) | StartAs::AnyStandby) {
            server.parameters.set(WAL_INIT_ZERO, "off");
        }
        if self.waits_for_standbys {
            server.parameters.set("default_transaction_read_only", "on");
            server.parameters.set(AWAITS_STANDBYS, "on");
        }
        // A postmaster that recovers by itself would admit clients at once. In a pause, nothing else would start it.
        let is_primary = matches!(way, StartAs::Primary | StartAs::RunningPrimary);
        if self.synchronous
            && !self.is_paused
            && is_primary
            && configured.get("restart_after_crash").is_none()
        {
            server.parameters.set("restart_after_crash", "off");
        }
        let mut problems = refused;
        if self.effective.pg_hosts.is_some() && !version.at_least(19) {
            problems
                .push("postgresql.pg_hosts is ignored, because it needs PostgreSQL 19".to_owned());
        }
        problems.extend(server.problems.iter().map(ToString::to_string));
        let (recovery, passwords) = match way {
            StartAs::Primary => (Recovery::Removed, None),
            StartAs::RunningPrimary | StartAs::AnyStandby => (Recovery::Untouched, None),
            StartAs::Restored(Restored { keep: true, .. }) => (Recovery::Untouched, None),
            StartAs::Restored(Restored {
                recovery_conf: Some(recovery_conf),
                ..
            }) => {
                let usable = self.usable(recovery_conf).0;
                let unknown = recovery_conf
                    .iter()
                    .filter(|(it, _)| usable.get(it).is_none());
                problems.extend(unknown.map(|(name, _)| {
                    format!("{name} in the bootstrap method's recovery_conf is ignored, because PostgreSQL does not take it")
                }));
                let settings = params::bootstrap_recovery_settings(&usable, major);
                problems.extend(settings.problems.iter().map(ToString::to_string));
                (Recovery::Set(settings), None)
            }
            StartAs::Restored(_) => (Recovery::Removed, None),
            StartAs::Standby(upstream) => {
                let (settings, passwords) = self.recovery(major, upstream);
                problems.extend(self.usable(&self.effective.recovery_conf).1);
                problems.extend(settings.problems.iter().map(ToString::to_string));
                (Recovery::Set(settings), passwords)
            }
        };
        let mut quiet = Vec::new();
        if self.is_quiet {
            quiet = copies::quiet(version);
            // A restart follows, so clients had better not begin.
            quiet.push("--default_transaction_read_only=on".to_owned());
        }
        Layout {
            output: Output::StandardError,
            arguments: server
                .command_line
                .iter()
                .map(|(name, value)| format!("--{name}={value}"))
                .chain(quiet)
                .collect(),
            raised: server.raised,
            problems,
            wanted: DesiredFiles {
                major,
                parameters: server.parameters,
                custom_conf: self.effective.custom_conf.clone(),
                hba: self.effective.pg_hba.clone(),
                ident: self.effective.pg_ident.clone(),
                hosts: self.effective.pg_hosts.clone(),
                recovery,
                passwords,
                inherited: self.effective.inherited.clone(),
                keep_auto_conf: matches!(way, StartAs::Restored(Restored { keep: true, .. })),
                bootstrap_hba: match way {
                    StartAs::Restored(restored) => Some(self.bootstrap_hba(restored)),
                    StartAs::Primary
                    | StartAs::RunningPrimary
                    | StartAs::Standby(_)
                    | StartAs::AnyStandby => None,
                },
            },
        }
    }

    /// Returns the settings to write for these configured ones, and a log line for each that PostgreSQL rejects.
    pub(in crate::host) fn usable(&self, configured: &Parameters) -> (Parameters, Vec<String>) {
        self.verdicts
            .usable(configured, self.known_names.as_deref())
    }

    fn bootstrap_hba(&self, restored: &Restored) -> String {
        let settings = &self.effective.settings;
        render::bootstrap_hba(
            settings.replication.username.as_deref().unwrap_or_default(),
            settings.superuser.username.as_deref(),
            &restored.local_addresses,
        )
    }

    /// Returns `synchronous_standby_names` as the core has decided. Before its first decision, synchronous mode alone does not make commits wait.
    fn synchronous_names(&self) -> SynchronousNames<'_> {
        match &self.standby_names {
            Some(StandbyNames::Configured) => SynchronousNames::Configured,
            None if !self.synchronous => SynchronousNames::Configured,
            None => SynchronousNames::Managed {
                current: None,
                strict_primary: false,
            },
            Some(StandbyNames::Managed(names)) => SynchronousNames::Managed {
                current: names.as_deref(),
                strict_primary: false,
            },
        }
    }

    /// Recovery settings for following `upstream`, and the password file they need.
    pub(in crate::host) fn recovery(
        &self,
        major: PgVersion,
        upstream: &Upstream,
    ) -> (params::RecoverySettings, Option<Secret>) {
        let address = address_of(upstream);
        let slot = self.slot_on(upstream);
        let passfile = self.effective.settings.pgpass.display().to_string();
        let made = address.as_ref().map(|address| {
            conninfo::primary_conninfo(
                address,
                &PrimaryConninfo {
                    credentials: &self.effective.settings.towards(address).replication,
                    application_name: &match upstream {
                        Upstream::Remote { .. } => self.name_at_source.as_str().into(),
                        Upstream::Member { .. } | Upstream::Nobody => self.me.application_name(),
                    },
                    database: &self.effective.settings.database,
                    krbsrvname: self.effective.settings.krbsrvname.as_deref(),
                    passfile: &passfile,
                    version: major,
                    read_write: matches!(upstream, Upstream::Remote { .. })
                        && address.host.contains(','),
                },
            )
        });
        let (primary_conninfo, passwords) = match made {
            Some((mut conninfo, passwords)) => {
                if let Some(known) = self.host_address(upstream).filter(|_| major.at_least(13)) {
                    conninfo.set("hostaddr", &known.to_string());
                }
                let conninfo =
                    conninfo.overriding(howdah_config::env::libpq_variables_of_server(), major);
                (Some(conninfo.to_string()), passwords)
            }
            None => (None, None),
        };
        let usable = |configured: &Parameters| self.usable(configured).0;
        let delay = |standby: &dynamic::StandbyCluster| {
            let name = "recovery_min_apply_delay";
            let configured = standby.recovery_min_apply_delay.as_ref();
            usable(&configured.map(|delay| (name, delay)).into_iter().collect()).remove(name)
        };
        let delay = self.standby_cluster.as_ref().and_then(delay);
        let standby_cluster = self.standby_cluster.as_ref().map(|standby| StandbyCluster {
            restore_command: standby.restore_command.as_deref(),
            archive_cleanup_command: standby.archive_cleanup_command.as_deref(),
            recovery_min_apply_delay: delay.as_deref(),
            is_leader: matches!(upstream, Upstream::Remote { .. }),
        });
        let mut settings = params::follow_settings(&FollowInputs {
            major,
            recovery_conf: &usable(&self.effective.recovery_conf),
            configured: &usable(&self.effective.parameters),
            standby_cluster,
            primary_conninfo: primary_conninfo.as_deref(),
            primary_slot_name: slot.as_deref(),
        });
        // An older standby would have to be restarted for it.
        if major.at_least(12) {
            let own = settings.parameters.get(promotion_deadline::SETTING);
            let own = own.unwrap_or(&self.effective.end_command_in_files);
            let command = promotion_deadline::command(own);
            settings
                .parameters
                .set(promotion_deadline::SETTING, command);
        }
        (settings, passwords)
    }

    /// The address that the name of an upstream member stands for, if it is known.
    pub(in crate::host) fn host_address(&self, upstream: &Upstream) -> Option<IpAddr> {
        let address =
            address_of(upstream).filter(|_| matches!(upstream, Upstream::Member { .. }))?;
        self.host_addresses.get(&address.host).copied()
    }

    /// The slot that this node uses on `upstream`.
    pub(in crate::host) fn slot_on(&self, upstream: &Upstream) -> Option<String> {
        match upstream {
            Upstream::Member { .. } => self.effective.use_slots.then(|| self.slot.clone()),
            Upstream::Remote { slot, .. } => slot.clone(),
            Upstream::Nobody => None,
        }
    }
}

/// Returns the upstream's address, or `None` if there is no server to connect to.
pub(in crate::host) fn address_of(upstream: &Upstream) -> Option<conninfo::Upstream> {
    match upstream {
        Upstream::Member { conn_url, .. } => conninfo::Upstream::from_url(conn_url).ok(),
        Upstream::Remote {
            host: Some(host),
            port,
            ..
        } => Some(conninfo::Upstream {
            host: host.clone(),
            port: port.clone().unwrap_or_default(),
            dbname: None,
        }),
        Upstream::Remote { host: None, .. } | Upstream::Nobody => None,
    }
}
