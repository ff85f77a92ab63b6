//! Backups that a replica makes for the leader: which one can, what it is told, and what it answers.
//!
//! The leader decides what is due and when, as for its own. The replica reads its own files and sends them to the repository; pgBackRest there
//! begins and ends the backup on the leader's server, which it reaches over TLS.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::inventory::Kind;
use crate::cluster::{Cluster, Member};
use crate::config::Secret;
use crate::types::{MemberName, PgState, ReplicationState, Role};

/// What a member proves itself with when two of them make a backup. Only the certificate is published, in its document in the store: whoever may
/// write there is of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsIdentity {
    /// The host by which others reach this member, and which the certificate is for.
    pub host: String,
    /// The certificate in PEM format.
    pub certificate: String,
    /// Its key, in PEM.
    pub key: Secret,
}

/// The common name in every certificate: who a member is follows from its certificate as a whole.
pub const NAME: &str = "howdah";

/// Where pgBackRest finds the keys and certificates of one backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Files {
    /// This member's certificate.
    pub certificate: PathBuf,
    pub key: PathBuf,
    /// The certificate of the other one, which alone is believed.
    pub trusted: PathBuf,
}

impl Files {
    /// Names the files in a directory.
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
    /// Tells it from other ones.
    pub id: String,
    /// Whether it is to begin; otherwise the leader asks how it goes, and by that keeps it going.
    pub is_new: bool,
    /// Whose backup it is.
    pub leader: String,
    /// Its certificate, which counts once the store has it, too.
    pub certificate: String,
    #[serde(rename = "type")]
    pub kind: Kind,
    pub repository: u32,
    /// How many full ones stay there.
    pub keep: u32,
    /// The way to the leader's server.
    pub server: Server,
}

/// What pgBackRest has to know of the leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Server {
    /// Where pgBackRest listens there.
    pub host: String,
    pub port: u16,
    pub configuration: PathBuf,
    pub data_dir: PathBuf,
    pub postgresql_port: u16,
    /// The directory of its socket; `None`: the usual one.
    pub socket_dir: Option<PathBuf>,
    /// The superuser; `None`: as the system's user is called.
    pub user: Option<String>,
    /// The database that pgBackRest connects to.
    pub database: String,
}

/// What becomes of a task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Progress {
    /// It is being made.
    Running,
    Done,
    /// There is none, and why.
    Failed(String),
}

/// The replicas that can make a backup, in the order in which they are asked. Commits may wait for a synchronous one, and one that may lead could
/// have to give a backup up.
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

/// The address on which the leader waits for the replica: PostgreSQL's, as far as there is only one. pgBackRest can have no more.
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
    use super::*;
    use crate::cluster::Tags;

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
            // Patroni, an older release, one with another setting, or without a server that it could use.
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
