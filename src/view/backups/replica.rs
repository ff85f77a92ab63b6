//! Backups that a replica makes for the leader: which replicas qualify, the leader's request, and the replica's answer.
//!
//! The leader decides what is due and when, as it does for its own backups. The replica reads its own files and sends them to the repository. The
//! replica's pgBackRest starts and stops the backup on the leader's server, which it reaches over TLS.

use std::path::{Path, PathBuf};

use howdah_core::cluster::{Cluster, Member};
use howdah_core::secret::Secret;
use howdah_core::types::{MemberName, PgState, ReplicationState, Role};
use serde::{Deserialize, Serialize};

use super::inventory::Kind;

/// The certificate and key with which a member authenticates when a replica makes a backup for the leader. Only the certificate is published, in the
/// member's document in the store. Write access to the store is taken as proof of belonging to the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsIdentity {
    /// The host name or address at which other members reach this one. The certificate is issued for it.
    pub host: String,
    /// The certificate in PEM format.
    pub certificate: String,
    /// The private key in PEM format.
    pub key: Secret,
}

/// The common name in every certificate. A member is identified by its whole certificate, not by this name.
pub const COMMON_NAME: &str = "howdah";

/// Where pgBackRest finds the keys and certificates of one backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Files {
    /// This member's certificate.
    pub certificate: PathBuf,
    pub key: PathBuf,
    /// The other member's certificate, which is the only one trusted.
    pub trusted: PathBuf,
}

impl Files {
    /// Returns the paths of the files in `dir`.
    #[must_use]
    pub fn within(dir: &Path) -> Files {
        Files {
            certificate: dir.join("own.crt"),
            key: dir.join("own.key"),
            trusted: dir.join("other.crt"),
        }
    }
}

/// One backup for a replica to make.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Task {
    /// Distinguishes this task from others.
    pub id: String,
    /// Whether the replica is to start the backup. If false, the leader is polling for progress, which also keeps the backup running.
    pub is_new: bool,
    /// The name of the leader that requests the backup.
    pub leader: String,
    /// The leader's certificate. The replica accepts it only once the store has the same one.
    pub certificate: String,
    #[serde(rename = "type")]
    pub kind: Kind,
    pub repository: u32,
    /// How many full backups the repository keeps.
    pub keep: u32,
    /// How to reach the leader's server.
    pub server: Server,
}

/// What the replica's pgBackRest needs to know about the leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Server {
    /// The host on which the leader's pgBackRest listens.
    pub host: String,
    pub port: u16,
    pub configuration: PathBuf,
    pub data_dir: PathBuf,
    pub postgresql_port: u16,
    /// PostgreSQL's socket directory, or `None` for the default.
    pub socket_dir: Option<PathBuf>,
    /// The superuser's name, or `None` for the name of the operating system user.
    pub user: Option<String>,
    /// The database that pgBackRest connects to.
    pub database: String,
}

/// The state of a replica's backup task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Progress {
    /// The backup is in progress.
    Running,
    Done,
    /// The backup failed, for this reason.
    Failed(String),
}

/// The replicas that can make a backup, in the order in which they are asked. Synchronous standbys come last, because commits may wait for them.
/// Replicas that never lead are preferred, because one that becomes the leader might have to abandon the backup.
#[must_use]
pub fn candidates<'a>(cluster: &'a Cluster, leader: &MemberName) -> Vec<&'a Member> {
    let is_able = |it: &&Member| {
        it.name != *leader
            && it.state == Some(PgState::Running)
            && it.role == Some(Role::Replica)
            && it.replication_state == Some(ReplicationState::Streaming)
            && it.certificate.is_some()
            && it.api_url.is_some()
    };
    let mut able: Vec<&Member> = cluster.members.values().filter(is_able).collect();
    able.sort_by_key(|it| {
        let is_synchronous = cluster.sync.standbys.contains(&it.name);
        let is_behind_another = it.tags.replicatefrom.is_some();
        (is_synchronous, is_behind_another, !it.tags.never_leads())
    });
    able
}

/// The address on which the leader's pgBackRest listens for the replica. pgBackRest accepts only one, so this is PostgreSQL's address if it has just
/// one, otherwise `host` if PostgreSQL lists it, otherwise the wildcard.
#[must_use]
pub fn listens_on<'a>(postgresql: &'a [String], host: &'a str, has_ipv6: bool) -> &'a str {
    let is_any = |address: &str| ["*", "0.0.0.0", "::"].contains(&address);
    match postgresql {
        [one] if !is_any(one) => one,
        several if several.iter().any(|it| it == host) => host,
        _ if has_ipv6 => "::",
        _ => "0.0.0.0",
    }
}

#[cfg(test)]
mod tests {
    use howdah_core::cluster::Tags;

    use super::*;

    fn name(name: &str) -> MemberName {
        MemberName::new(name).unwrap()
    }

    fn replica(of: &str) -> Member {
        Member {
            state: Some(PgState::Running),
            role: Some(Role::Replica),
            replication_state: Some(ReplicationState::Streaming),
            certificate: Some("a certificate".to_owned()),
            api_url: Some(format!("http://{of}/patroni")),
            ..Member::unknown(name(of))
        }
    }

    #[test]
    fn a_replica_that_streams_and_whom_nobody_waits_for_is_asked_first() {
        let tagged = |of: &str, tags: Tags| Member {
            tags,
            ..replica(of)
        };
        let members = [
            replica("a"),
            replica("b"),
            tagged(
                "c",
                Tags {
                    replicatefrom: Some(name("b")),
                    ..Tags::default()
                },
            ),
            replica("d"),
            tagged(
                "e",
                Tags {
                    nofailover: Some(true),
                    ..Tags::default()
                },
            ),
            Member {
                state: Some(PgState::Starting),
                ..replica("f")
            },
            Member {
                replication_state: Some(ReplicationState::InArchiveRecovery),
                ..replica("g")
            },
            // No certificate: the member runs Patroni, has another setting, or has no server that it could use.
            Member {
                certificate: None,
                ..replica("h")
            },
        ];
        let mut cluster = Cluster {
            members: members.map(|it| (it.name.clone(), it)).into(),
            ..Cluster::default()
        };
        cluster.sync.standbys = vec![name("b")];
        let asked = candidates(&cluster, &name("a"));
        let asked: Vec<&str> = asked.iter().map(|it| it.name.as_str()).collect();
        assert_eq!(asked, ["e", "d", "c", "b"]);
    }

    #[test]
    fn the_leader_waits_where_its_server_does() {
        for (postgresql, has_ipv6, address) in [
            (&["127.0.0.1"][..], true, "127.0.0.1"),
            (&["*"], true, "::"),
            (&["0.0.0.0"], false, "0.0.0.0"),
            (&["127.0.0.1", "10.0.0.5"], true, "10.0.0.5"),
            (&["127.0.0.1", "192.168.0.5"], true, "::"),
        ] {
            let postgresql: Vec<String> = postgresql.iter().map(|it| (*it).to_owned()).collect();
            assert_eq!(listens_on(&postgresql, "10.0.0.5", has_ipv6), address);
        }
    }
}
