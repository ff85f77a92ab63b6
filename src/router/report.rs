//! What a member tells routers: `GET /router` of the REST API, as a stream of events. This file alone knows how it is spelled.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::cluster::{Cluster, Initialize, Member, lag};
use crate::topology;
use crate::types::{MemberName, PgState, Revision, Role, SystemId};

/// One event: the member's whole report.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    /// The cluster's name.
    pub scope: String,
    pub member: MemberName,
    /// The identifier of its data, if it has any.
    pub system_id: Option<SystemId>,
    /// What it says of itself, which nobody knows better.
    pub itself: Availability,
    /// What the store told it last; `None`: the store is silent.
    pub cluster: Option<Seen>,
}

/// Which connections a member can take.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Availability {
    /// It leads, and its PostgreSQL takes writes.
    pub primary: bool,
    /// It is a running replica that takes its share of the load.
    pub replica: bool,
    /// Its PostgreSQL answers queries, whatever it is.
    pub runs: bool,
    /// PostgreSQL is about to stop as planned, and its sessions are being ended between transactions.
    pub draining: bool,
    /// Bytes that it has not replayed.
    pub lag: u64,
}

/// The cluster as the store has it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Seen {
    /// Who holds the leader key, and the key's revision: the higher, the later.
    pub leader: Option<(MemberName, Revision)>,
    /// Identifiers that the data of its members can have, none before there are any; `None`: it is not said.
    pub system_ids: Option<Vec<SystemId>>,
    pub members: Vec<Listed>,
}

/// One member, by its document in the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listed {
    pub name: MemberName,
    /// Host and port of its PostgreSQL.
    pub address: Option<(String, u16)>,
    /// Its REST API.
    pub api_url: Option<String>,
    /// What its document says.
    pub availability: Availability,
}

impl Seen {
    /// A snapshot of the store, as far as it matters here.
    #[must_use]
    pub fn of(cluster: &Cluster) -> Seen {
        let leader = cluster.leader.as_ref();
        Seen {
            leader: leader.map(|leader| (leader.name.clone(), leader.revision)),
            system_ids: match cluster.initialize {
                Initialize::Absent | Initialize::InProgress => Some(Vec::new()),
                Initialize::Done(_) | Initialize::Invalid(_) => {
                    Some(cluster.system_ids()).filter(|ids| !ids.is_empty())
                }
            },
            members: (cluster.members.values())
                .map(|member| listed(cluster, member))
                .collect(),
        }
    }
}

/// By its document, for the time in which it does not speak for itself.
fn listed(cluster: &Cluster, member: &Member) -> Listed {
    let runs = member.state == Some(PgState::Running);
    let leads = cluster.is_led_by(&member.name);
    let replayed = member.replay_lsn.or(member.xlog_location);
    Listed {
        name: member.name.clone(),
        address: (member.conn_url.as_deref()).and_then(topology::postgres_address),
        api_url: member.api_url.clone(),
        availability: Availability {
            primary: runs && leads && member.role == Some(Role::Primary),
            replica: runs
                && !leads
                && !member.tags.noloadbalance
                && member.role == Some(Role::Replica),
            runs,
            draining: false,
            lag: replayed.map_or(0, |replayed| lag::behind_optime(cluster, replayed)),
        },
    }
}

#[derive(Serialize, Deserialize)]
struct Document {
    scope: String,
    member: String,
    #[serde(default)]
    system_id: Option<String>,
    #[serde(flatten)]
    itself: AvailabilityDocument,
    cluster: Option<SeenDocument>,
}

#[derive(Serialize, Deserialize)]
struct AvailabilityDocument {
    primary: bool,
    replica: bool,
    runs: bool,
    #[serde(default)]
    draining: bool,
    lag: u64,
}

#[derive(Serialize, Deserialize)]
struct SeenDocument {
    leader: Option<String>,
    revision: u64,
    #[serde(default)]
    system_ids: Option<Vec<String>>,
    members: Vec<ListedDocument>,
}

#[derive(Serialize, Deserialize)]
struct ListedDocument {
    name: String,
    host: Option<String>,
    port: Option<u16>,
    api_url: Option<String>,
    #[serde(flatten)]
    availability: AvailabilityDocument,
}

impl From<Availability> for AvailabilityDocument {
    fn from(availability: Availability) -> Self {
        let Availability {
            primary,
            replica,
            runs,
            draining,
            lag,
        } = availability;
        AvailabilityDocument {
            primary,
            replica,
            runs,
            draining,
            lag,
        }
    }
}

impl From<AvailabilityDocument> for Availability {
    fn from(document: AvailabilityDocument) -> Self {
        let AvailabilityDocument {
            primary,
            replica,
            runs,
            draining,
            lag,
        } = document;
        Availability {
            primary,
            replica,
            runs,
            draining,
            lag,
        }
    }
}

impl Report {
    /// One line of JSON.
    #[must_use]
    pub fn text(&self) -> String {
        let listed = |member: &Listed| ListedDocument {
            name: member.name.to_string(),
            host: member.address.as_ref().map(|(host, _)| host.clone()),
            port: member.address.as_ref().map(|(_, port)| *port),
            api_url: member.api_url.clone(),
            availability: member.availability.into(),
        };
        let document = Document {
            scope: self.scope.clone(),
            member: self.member.to_string(),
            system_id: self.system_id.as_ref().map(SystemId::to_string),
            itself: self.itself.into(),
            cluster: self.cluster.as_ref().map(|seen| SeenDocument {
                leader: seen.leader.as_ref().map(|(name, _)| name.to_string()),
                revision: seen.leader.as_ref().map_or(0, |(_, revision)| revision.0),
                system_ids: (seen.system_ids.as_ref())
                    .map(|ids| ids.iter().map(SystemId::to_string).collect()),
                members: seen.members.iter().map(listed).collect(),
            }),
        };
        serde_json::to_string(&document).unwrap_or_default()
    }

    /// `None`: this is none. Members with impossible names are left out.
    #[must_use]
    pub fn parse(text: &str) -> Option<Report> {
        let document: Document = serde_json::from_str(text).ok()?;
        let listed = |member: ListedDocument| {
            Some(Listed {
                name: MemberName::new(member.name).ok()?,
                address: member.host.zip(member.port),
                api_url: member.api_url,
                availability: member.availability.into(),
            })
        };
        Some(Report {
            scope: document.scope,
            member: MemberName::new(document.member).ok()?,
            system_id: document.system_id.and_then(|id| id.parse().ok()),
            itself: document.itself.into(),
            cluster: document.cluster.map(|seen| Seen {
                leader: (seen.leader.and_then(|name| MemberName::new(name).ok()))
                    .map(|name| (name, Revision(seen.revision))),
                system_ids: (seen.system_ids)
                    .map(|ids| ids.iter().filter_map(|id| id.parse().ok()).collect()),
                members: seen.members.into_iter().filter_map(listed).collect(),
            }),
        })
    }
}

/// The body of `DELETE /router`: sessions that read from the primary, by the address that its server sees.
#[must_use]
pub fn readers_text(clients: &[SocketAddr]) -> String {
    serde_json::json!({ "readers": clients }).to_string()
}

/// Reads it; `None`: it is none.
#[must_use]
pub fn readers(body: &Map<String, Value>) -> Option<Vec<SocketAddr>> {
    serde_json::from_value(body.get("readers")?.clone()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_reads_back() {
        let name = |name: &str| MemberName::new(name).unwrap();
        let availability = Availability {
            primary: true,
            replica: false,
            runs: true,
            draining: true,
            lag: 7,
        };
        let mut report = Report {
            scope: "demo".to_owned(),
            member: name("a"),
            system_id: "7000000000000000001".parse().ok(),
            itself: availability,
            cluster: Some(Seen {
                leader: Some((name("a"), Revision(77))),
                system_ids: Some(vec!["7000000000000000001".parse().unwrap()]),
                members: vec![Listed {
                    name: name("b"),
                    address: Some(("db2".to_owned(), 5432)),
                    api_url: Some("http://db2:8008/patroni".to_owned()),
                    availability,
                }],
            }),
        };
        assert_eq!(Report::parse(&report.text()).as_ref(), Some(&report));
        report.cluster = None;
        assert_eq!(Report::parse(&report.text()).as_ref(), Some(&report));
        assert_eq!(Report::parse("{}"), None);
        // As the first release with a router says it.
        let text = r#"{"scope":"demo","member":"a","primary":true,"replica":false,"runs":true,"lag":7,"cluster":{"leader":"a","revision":7,"members":[]}}"#;
        let report = Report::parse(text).unwrap();
        assert_eq!(
            (report.system_id, report.cluster.unwrap().system_ids),
            (None, None)
        );
    }
}
