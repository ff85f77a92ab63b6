//! The reports that a member streams to routers as events of `GET /router`. Only this file knows their format.

use std::net::SocketAddr;
use std::time::Duration;

use howdah_config::value;
use howdah_core::cluster::Cluster;
use howdah_core::lease::DEFAULT_TTL;
use howdah_core::types::{MemberName, Revision, SystemId};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::topology;

pub use howdah_member::routing::{Availability, ClusterSnapshot, ListedMember, Report, gets_wal};

/// Extracts what routers need from a snapshot of the store.
#[must_use]
pub fn snapshot(cluster: &Cluster) -> ClusterSnapshot {
    let seconds = |name: &str| {
        let seconds = value::to_integer(cluster.config.as_ref()?.data.get(name)?)?;
        Some(Duration::from_secs(u64::try_from(seconds).unwrap_or(0)))
    };
    ClusterSnapshot {
        drain_timeout: seconds("drain_timeout"),
        ttl: Some(seconds("ttl").unwrap_or(DEFAULT_TTL)),
        ..ClusterSnapshot::of(cluster, topology::postgres_address)
    }
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Availability")]
struct AvailabilityDocument {
    primary: bool,
    replica: bool,
    runs: bool,
    draining: bool,
    isolated: bool,
    /// The last release does not send it.
    #[serde(default)]
    missorted: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    gets_wal: Option<bool>,
    lag: u64,
}

#[derive(Serialize, Deserialize)]
struct Document {
    scope: String,
    member: String,
    system_id: Option<String>,
    #[serde(flatten, with = "AvailabilityDocument")]
    itself: Availability,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    spared_ports: Option<Vec<u16>>,
    cluster: Option<SeenDocument>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    failsafe: Vec<ListedDocument>,
}

#[derive(Serialize, Deserialize)]
struct SeenDocument {
    leader: Option<String>,
    revision: u64,
    system_ids: Option<Vec<String>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    fork: Option<String>,
    members: Vec<ListedDocument>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    drain_timeout: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    ttl: Option<u64>,
    #[serde(default)]
    has_standby_leader: bool,
}

#[derive(Serialize, Deserialize)]
struct ListedDocument {
    name: String,
    host: Option<String>,
    port: Option<u16>,
    api_url: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    cascades_from: Option<String>,
    #[serde(flatten, with = "AvailabilityDocument")]
    availability: Availability,
}

/// Serialises a report as one line of JSON.
#[must_use]
pub fn text(report: &Report) -> String {
    let listed = |member: &ListedMember| ListedDocument {
        name: member.name.to_string(),
        host: member.address.as_ref().map(|(host, _)| host.clone()),
        port: member.address.as_ref().map(|(_, port)| *port),
        api_url: member.api_url.clone(),
        cascades_from: member.cascades_from.as_ref().map(MemberName::to_string),
        availability: member.availability,
    };
    let document = Document {
        scope: report.scope.clone(),
        member: report.member.to_string(),
        system_id: report.system_id.as_ref().map(SystemId::to_string),
        itself: report.itself,
        spared_ports: report.spared_ports.clone(),
        failsafe: report.failsafe.iter().map(listed).collect(),
        cluster: report.cluster.as_ref().map(|seen| SeenDocument {
            leader: seen.leader.as_ref().map(|(name, _)| name.to_string()),
            revision: seen.leader.as_ref().map_or(0, |(_, revision)| revision.0),
            system_ids: (seen.system_ids.as_ref())
                .map(|ids| ids.iter().map(SystemId::to_string).collect()),
            fork: seen.fork.clone(),
            members: seen.members.iter().map(listed).collect(),
            drain_timeout: seen.drain_timeout.map(|limit| limit.as_secs()),
            ttl: seen.ttl.map(|ttl| ttl.as_secs()),
            has_standby_leader: seen.has_standby_leader,
        }),
    };
    serde_json::to_string(&document).unwrap_or_default()
}

/// Parses a report. Returns `None` if the text is not one. Listed members with invalid names are left out.
#[must_use]
pub fn parse(text: &str) -> Option<Report> {
    let document: Document = serde_json::from_str(text).ok()?;
    let listed = |member: ListedDocument| {
        Some(ListedMember {
            name: MemberName::new(member.name).ok()?,
            address: member.host.zip(member.port),
            api_url: member.api_url,
            cascades_from: member.cascades_from.and_then(|it| MemberName::new(it).ok()),
            availability: member.availability,
        })
    };
    Some(Report {
        scope: document.scope,
        member: MemberName::new(document.member).ok()?,
        system_id: document.system_id.and_then(|id| id.parse().ok()),
        itself: document.itself,
        spared_ports: document.spared_ports,
        failsafe: document.failsafe.into_iter().filter_map(listed).collect(),
        cluster: document.cluster.map(|seen| ClusterSnapshot {
            leader: (seen.leader.and_then(|name| MemberName::new(name).ok()))
                .map(|name| (name, Revision(seen.revision))),
            system_ids: (seen.system_ids)
                .map(|ids| ids.iter().filter_map(|id| id.parse().ok()).collect()),
            fork: seen.fork,
            members: seen.members.into_iter().filter_map(listed).collect(),
            drain_timeout: seen.drain_timeout.map(Duration::from_secs),
            ttl: seen.ttl.map(Duration::from_secs),
            has_standby_leader: seen.has_standby_leader,
        }),
    })
}

/// Builds the body of `DELETE /router`: the read-only sessions on the primary, each given by the client address that the server sees.
#[must_use]
pub fn readers_text(clients: &[SocketAddr]) -> String {
    serde_json::json!({ "readers": clients }).to_string()
}

/// Parses the body of `DELETE /router`. Returns `None` if it is malformed.
#[must_use]
pub fn readers(body: &Map<String, Value>) -> Option<Vec<SocketAddr>> {
    serde_json::from_value(body.get("readers")?.clone()).ok()
}

/// The other body of `DELETE /router`: the sessions on one server that a draining router holds still, each given by its address at the router. The
/// answer is a JSON array with the ports of those of `pooled` that have just answered a health check.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct HeldSessions {
    /// Encrypted sessions whose next request is withheld. The member ends those that are between two transactions.
    pub direct: Vec<SocketAddr>,
    /// Sessions of the pooler whose answer is withheld.
    pub pooled: Vec<SocketAddr>,
}

impl HeldSessions {
    /// Builds the request's body.
    #[must_use]
    pub fn text(&self) -> String {
        serde_json::json!({ "held": self }).to_string()
    }

    /// Parses the request's body. Returns `None` if it is of the other kind, or malformed.
    #[must_use]
    pub fn parse(body: &Map<String, Value>) -> Option<HeldSessions> {
        serde_json::from_value(body.get("held")?.clone()).ok()
    }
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
            isolated: false,
            missorted: true,
            gets_wal: Some(false),
            lag: 7,
        };
        let mut report = Report {
            failsafe: Vec::new(),
            spared_ports: None,
            scope: "demo".to_owned(),
            member: name("a"),
            system_id: "7000000000000000001".parse().ok(),
            itself: availability,
            cluster: Some(ClusterSnapshot {
                fork: Some("f".to_owned()),
                leader: Some((name("a"), Revision(77))),
                drain_timeout: Some(Duration::from_secs(9)),
                ttl: Some(Duration::from_secs(30)),
                has_standby_leader: true,
                system_ids: Some(vec!["7000000000000000001".parse().unwrap()]),
                members: vec![ListedMember {
                    name: name("b"),
                    address: Some(("db2".to_owned(), 5432)),
                    api_url: Some("http://db2:8008/patroni".to_owned()),
                    cascades_from: Some(name("c")),
                    availability,
                }],
            }),
        };
        assert_eq!(parse(&text(&report)).as_ref(), Some(&report));
        report.cluster = None;
        assert_eq!(parse(&text(&report)).as_ref(), Some(&report));
        assert_eq!(parse("{}"), None);
    }
}
