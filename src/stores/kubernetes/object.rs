//! Maps the cluster's state to Kubernetes (spec/dcs.md §5.7): which object and which annotations hold each document. It does no I/O.

use std::collections::BTreeMap;

use howdah_core::cluster::wire::{self, Entry};
use howdah_core::cluster::{Cluster, Member};
use howdah_core::types::{PgState, Revision, Role, WallTime};
use howdah_member::dcs::{Document, keys};
use serde_json::{Map, Value, json};

/// The label that holds an object's Citus group.
const GROUP_LABEL: &str = "citus-group";

/// One object as the API server has it.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Object {
    pub(super) name: String,
    pub(super) version: u64,
    pub(super) labels: BTreeMap<String, String>,
    pub(super) annotations: BTreeMap<String, String>,
    /// The addresses and ports of an Endpoints object.
    pub(super) subsets: Option<Value>,
    /// For a pod, the details that its address in an Endpoints object needs.
    pub(super) pod: Option<Pod>,
}

/// Where a pod is.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct Pod {
    pub(super) uid: String,
    pub(super) ip: Option<String>,
    pub(super) hostname: Option<String>,
    pub(super) node: Option<String>,
    /// The UID of the StatefulSet or other object that has made the pod.
    pub(super) owner: Option<String>,
    pub(super) is_ready: bool,
}

impl Object {
    /// Parses an object. Returns `None` if it has no name or no version.
    pub(super) fn parse(value: &Value) -> Option<Self> {
        let metadata = &value["metadata"];
        let text = |value: &Value| value.as_str().map(str::to_owned);
        let is_pod = value["spec"].is_object() || value["kind"] == "Pod";
        Some(Object {
            name: text(&metadata["name"])?,
            version: version(metadata)?,
            labels: texts(&metadata["labels"]),
            annotations: texts(&metadata["annotations"]),
            subsets: value.get("subsets").filter(|it| !it.is_null()).cloned(),
            pod: is_pod.then(|| Pod {
                uid: text(&metadata["uid"]).unwrap_or_default(),
                ip: text(&value["status"]["podIP"]).filter(|ip| !ip.is_empty()),
                hostname: text(&value["spec"]["hostname"]).filter(|it| !it.is_empty()),
                node: text(&value["spec"]["nodeName"]).filter(|it| !it.is_empty()),
                owner: text(&metadata["ownerReferences"][0]["uid"]),
                is_ready: value["status"]["conditions"]
                    .as_array()
                    .into_iter()
                    .flatten()
                    .any(|it| it["type"] == "Ready" && it["status"] == "True"),
            }),
        })
    }

    /// Whether this pod serves as a member in another store: it is ready, is of another revision of the same StatefulSet, and has no document here.
    pub(super) fn serves_elsewhere(&self, sibling: &Object) -> bool {
        const REVISION: &str = "controller-revision-hash";
        let pods = self.pod.as_ref().zip(sibling.pod.as_ref());
        pods.is_some_and(|(pod, other)| pod.is_ready && pod.owner == other.owner)
            && self.labels.get(REVISION) != sibling.labels.get(REVISION)
            && self.annotation("status").is_none()
    }

    pub(super) fn annotation(&self, name: &str) -> Option<&str> {
        self.annotations.get(name).map(String::as_str)
    }

    /// The object's Citus group. Returns `Some(None)` if it has no group label, and `None` if the label is not a valid group.
    fn group(&self) -> Option<Option<u32>> {
        let Some(label) = self.labels.get(GROUP_LABEL) else {
            return Some(None);
        };
        let (group, _) = keys::split_group(&format!("{label}/"))?;
        Some(Some(group))
    }

    fn has_subsets(&self) -> bool {
        self.subsets
            .as_ref()
            .and_then(Value::as_array)
            .is_some_and(|subsets| !subsets.is_empty())
    }
}

/// The `resourceVersion` in the metadata of an object or a list.
pub(super) fn version(metadata: &Value) -> Option<u64> {
    metadata["resourceVersion"].as_str()?.parse().ok()
}

fn texts(value: &Value) -> BTreeMap<String, String> {
    let pairs = value.as_object().into_iter().flatten();
    pairs
        .filter_map(|(name, value)| Some((name.clone(), value.as_str()?.to_owned())))
        .collect()
}

/// The new values of annotations. `None` removes an annotation.
pub(super) type Annotations = BTreeMap<&'static str, Option<String>>;

/// Formats a time for users and for Patroni: UTC, with microseconds and offset.
pub(super) fn time_text(at: WallTime) -> String {
    chrono::DateTime::from_timestamp_millis(at.0)
        .unwrap_or_default()
        .format("%Y-%m-%dT%H:%M:%S%.6f+00:00")
        .to_string()
}

// --- the leader ---------------------------------------------------------------------------------------------------------------

/// The annotations that show who leads. They change with each renewal, and the lease's age is the time since this node saw them change.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct LeaderAnnotations {
    pub(super) leader: Option<String>,
    pub(super) acquired: Option<String>,
    pub(super) renewed: Option<String>,
    pub(super) ttl: Option<String>,
    pub(super) transitions: Option<String>,
    /// The process that wrote `renewed`, followed by `@` and that time. Patroni neither reads nor updates it.
    pub(super) renewed_by: Option<String>,
}

impl LeaderAnnotations {
    pub(super) fn of(object: &Object) -> Self {
        let text = |name| object.annotation(name).map(str::to_owned);
        LeaderAnnotations {
            leader: text("leader").filter(|name| !name.is_empty()),
            acquired: text("acquireTime"),
            renewed: text("renewTime"),
            ttl: text("ttl"),
            transitions: text("transitions"),
            renewed_by: text("renewed_by"),
        }
    }

    /// Whether one leader has held the key from one record to the other, with or without renewals.
    pub(super) fn is_same_tenure(&self, other: &LeaderAnnotations) -> bool {
        self.leader == other.leader && self.acquired == other.acquired
    }

    /// The record with which the member `me` takes the key after this record.
    pub(super) fn held_by(&self, me: &str, ttl: u64, now: WallTime) -> LeaderAnnotations {
        let now = time_text(now);
        let again = self.leader.as_deref() == Some(me);
        let before = self.transitions.as_deref().and_then(|it| it.parse().ok());
        let transitions = before.map_or(0, |count: u64| count.saturating_add(u64::from(!again)));
        LeaderAnnotations {
            leader: Some(me.to_owned()),
            acquired: self
                .acquired
                .clone()
                .filter(|_| again)
                .or_else(|| Some(now.clone())),
            renewed: Some(now),
            ttl: Some(ttl.to_string()),
            transitions: Some(transitions.to_string()),
            renewed_by: None,
        }
    }

    /// The record that the present leader writes to renew its lease.
    pub(super) fn renewed(&self, ttl: u64, now: WallTime) -> LeaderAnnotations {
        LeaderAnnotations {
            renewed: Some(time_text(now)),
            ttl: Some(ttl.to_string()),
            ..self.clone()
        }
    }

    /// Names the process that holds the key under this renewal.
    pub(super) fn signed(mut self, process: &str) -> LeaderAnnotations {
        self.renewed_by = self.renewed.as_ref().map(|at| format!("{process}@{at}"));
        self
    }

    /// The substitute for a session (`ha::writing::death`): the tenure and the process that holds it. Returns `None` if the last renewal was not signed, as
    /// with Patroni.
    pub(super) fn session(&self) -> Option<String> {
        let (process, at) = self.renewed_by.as_ref()?.split_once('@')?;
        let acquired = self.acquired.as_deref()?;
        (self.renewed.as_deref() == Some(at)).then(|| format!("{process}@{acquired}"))
    }

    pub(super) fn annotations(&self) -> Annotations {
        Annotations::from([
            ("leader", self.leader.clone()),
            ("acquireTime", self.acquired.clone()),
            ("renewTime", self.renewed.clone()),
            ("ttl", self.ttl.clone()),
            ("transitions", self.transitions.clone()),
            ("renewed_by", self.renewed_by.clone()),
        ])
    }
}

// --- documents ----------------------------------------------------------------------------------------------------------------

/// The objects of a cluster besides its pods.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Part {
    Leader,
    Config,
    Failover,
    Sync,
}

/// The object that holds a document, or `None` if the document is not stored because its content is elsewhere.
pub(super) fn part_of(document: Document) -> Option<Part> {
    match document {
        Document::Status | Document::Failsafe => Some(Part::Leader),
        Document::Initialize | Document::Config | Document::History | Document::Primaries => {
            Some(Part::Config)
        }
        // Any member may write the key at any time, and no lease or claim depends on the version of this object.
        Document::Failover | Document::ApiKey => Some(Part::Failover),
        // A cluster uses only one of these two documents at a time, so they can share an object and its version.
        Document::Sync | Document::Tenure => Some(Part::Sync),
        // The WAL position has always been an annotation of the leader object.
        Document::LegacyOptime => None,
    }
}

/// The annotations of a document.
fn names(document: Document) -> &'static [&'static str] {
    match document {
        Document::Initialize => &["initialize"],
        Document::Config => &["config"],
        Document::Status => &[
            "optime",
            "slots",
            "retain_slots",
            "waypoint",
            "unarchived",
            "current_site",
        ],
        Document::Sync => &["leader", "sync_standby", "quorum", "edition"],
        Document::Failover => &["leader", "member", "scheduled_at", "site"],
        Document::History => &["history"],
        Document::Failsafe => &["failsafe"],
        Document::Tenure => &["tenure"],
        Document::Primaries => &["primaries"],
        Document::ApiKey => &["api_key"],
        Document::LegacyOptime => &[],
    }
}

/// The annotations that remove a document.
pub(super) fn nothing(document: Document) -> Annotations {
    names(document).iter().map(|name| (*name, None)).collect()
}

/// Whether an object has any of a document's annotations.
pub(super) fn holds(object: &Object, document: Document) -> bool {
    names(document)
        .iter()
        .any(|name| object.annotations.contains_key(*name))
}

/// Converts a document's value to annotations.
///
/// # Errors
/// Fails if a document that is split into several annotations is not a JSON object.
pub(super) fn split(document: Document, value: &str) -> Result<Annotations, String> {
    match document {
        Document::Initialize
        | Document::Config
        | Document::History
        | Document::Tenure
        | Document::ApiKey
        | Document::Primaries => {
            let name = names(document)[0];
            Ok(Annotations::from([(name, Some(value.to_owned()))]))
        }
        Document::Failsafe => {
            let empty = value.is_empty() || value == "{}";
            let value = (!empty).then(|| value.to_owned());
            Ok(Annotations::from([("failsafe", value)]))
        }
        Document::Status | Document::Sync | Document::Failover => {
            let Ok(Value::Object(fields)) = serde_json::from_str(value) else {
                return Err(format!("{} is not a JSON object", document.key()));
            };
            let mut annotations = nothing(document);
            for (name, annotation) in &mut annotations {
                *annotation = fields.get(*name).and_then(plain);
            }
            Ok(annotations)
        }
        Document::LegacyOptime => Ok(Annotations::new()),
    }
}

/// Converts a JSON value to an annotation. Strings stay as they are and other values become JSON text. Null and the empty string give `None`.
fn plain(value: &Value) -> Option<String> {
    match value {
        Value::Null => None,
        Value::String(text) => (!text.is_empty()).then(|| text.clone()),
        other => Some(other.to_string()),
    }
}

fn joined(object: &Object, document: Document) -> String {
    let mut fields = Map::new();
    for name in names(document) {
        if let Some(text) = object.annotation(name) {
            let number = ["quorum", "edition"]
                .contains(name)
                .then(|| text.parse::<u64>().ok());
            let value = number.flatten().map_or_else(|| json!(text), Value::from);
            fields.insert((*name).to_owned(), value);
        }
    }
    Value::Object(fields).to_string()
}

// --- names and the snapshot ---------------------------------------------------------------------------------------------------

/// The names and label selectors of one cluster's objects.
#[derive(Debug, Clone)]
pub(super) struct Names {
    pub(super) scope: String,
    pub(super) group: Option<u32>,
    pub(super) use_endpoints: bool,
    /// The labels of every object, including the scope label.
    pub(super) labels: BTreeMap<String, String>,
}

impl Names {
    pub(super) fn name(&self, part: Part) -> String {
        self.name_in(part, self.group)
    }

    fn name_in(&self, part: Part, group: Option<u32>) -> String {
        let prefix = match group {
            Some(group) => format!("{}-{group}", self.scope),
            None => self.scope.clone(),
        };
        match part {
            // Traffic goes through the Service of this name.
            Part::Leader if self.use_endpoints => prefix,
            Part::Leader => format!("{prefix}-leader"),
            Part::Config => format!("{prefix}-config"),
            Part::Failover => format!("{prefix}-failover"),
            Part::Sync => format!("{prefix}-sync"),
        }
    }

    /// The labels of the objects that this node creates.
    pub(super) fn own_labels(&self) -> BTreeMap<String, String> {
        let mut labels = self.labels.clone();
        if let Some(group) = self.group {
            labels.insert(GROUP_LABEL.to_owned(), group.to_string());
        }
        labels
    }

    /// The label selector for the objects of all groups.
    pub(super) fn selector(&self) -> String {
        selector(&self.labels)
    }

    /// The label selector for the objects of this group only.
    pub(super) fn own_selector(&self) -> String {
        selector(&self.own_labels())
    }

    /// Whether an object belongs to this node's group.
    pub(super) fn is_mine(&self, object: &Object) -> bool {
        object.group() == Some(self.group)
    }

    /// Builds this group's snapshot from the objects and pods. The leader key is included only if `leads` is set.
    pub(super) fn assemble<'a>(
        &self,
        objects: impl Iterator<Item = &'a Object>,
        pods: impl Iterator<Item = &'a Object>,
        leads: bool,
    ) -> Cluster {
        let objects = objects.filter(|object| self.is_mine(object));
        let pods = pods.filter(|pod| self.is_mine(pod));
        self.assemble_group(self.group, objects, pods, leads)
    }

    /// Builds the snapshots of all groups. Each group's recorded leader is accepted as it is, because this node does not track those leases.
    pub(super) fn assemble_groups(
        &self,
        objects: &[Object],
        pods: &[Object],
    ) -> BTreeMap<u32, Cluster> {
        let groups = objects.iter().chain(pods).filter_map(Object::group);
        let mut found: BTreeMap<u32, Cluster> = BTreeMap::new();
        for group in groups.flatten() {
            found.entry(group).or_insert_with(|| {
                let of = |object: &&Object| object.group() == Some(Some(group));
                let (objects, pods) = (objects.iter().filter(of), pods.iter().filter(of));
                self.assemble_group(Some(group), objects, pods, true)
            });
        }
        found
    }

    fn assemble_group<'a>(
        &self,
        group: Option<u32>,
        objects: impl Iterator<Item = &'a Object>,
        pods: impl Iterator<Item = &'a Object>,
        leads: bool,
    ) -> Cluster {
        let mut entries: Vec<(String, String, u64)> = Vec::new();
        let mut add = |document: Document, value: String, object: &Object| {
            entries.push((document.key().to_owned(), value, object.version));
        };
        let (mut leader, mut session) = (None, None);
        for object in objects {
            let is = |part| object.name == self.name_in(part, group);
            if is(Part::Leader) {
                let record = LeaderAnnotations::of(object);
                session = record.session();
                leader = record.leader.map(|name| (name, object.version));
                if holds(object, Document::Status) {
                    add(Document::Status, joined(object, Document::Status), object);
                }
                if let Some(text) = object.annotation("failsafe") {
                    add(Document::Failsafe, text.to_owned(), object);
                }
            } else if is(Part::Config) {
                for document in [
                    Document::Config,
                    Document::Initialize,
                    Document::History,
                    Document::Primaries,
                ] {
                    if let Some(text) = object.annotation(names(document)[0]) {
                        add(document, text.to_owned(), object);
                    }
                }
            } else if is(Part::Failover) {
                if let Some(text) = object.annotation("api_key") {
                    add(Document::ApiKey, text.to_owned(), object);
                }
                add(
                    Document::Failover,
                    joined(object, Document::Failover),
                    object,
                );
            } else if is(Part::Sync) {
                add(Document::Sync, joined(object, Document::Sync), object);
                if let Some(text) = object.annotation("tenure") {
                    add(Document::Tenure, text.to_owned(), object);
                }
            }
        }
        if let Some((name, version)) = leader.filter(|_| leads) {
            entries.push((keys::LEADER.to_owned(), name, version));
        }
        for pod in pods {
            // A pod that has not written its document is not a member yet.
            if let Some(status) = pod.annotation("status") {
                let key = format!("{}{}", keys::MEMBERS, pod.name);
                entries.push((key, status.to_owned(), pod.version));
            }
        }
        wire::assemble(entries.iter().map(|(key, value, version)| Entry {
            key,
            value,
            revision: Revision(*version),
            session: session.as_deref().filter(|_| key == keys::LEADER),
        }))
    }
}

fn selector(labels: &BTreeMap<String, String>) -> String {
    let pairs = labels.iter().map(|(name, value)| format!("{name}={value}"));
    pairs.collect::<Vec<_>>().join(",")
}

// --- requests -----------------------------------------------------------------------------------------------------------------

/// Builds the request body that patches or creates an object. In a creation, null values have no effect.
pub(super) fn body(
    name: &str,
    labels: &BTreeMap<String, String>,
    annotations: &Annotations,
    version: Option<u64>,
    subsets: Option<&Value>,
) -> Value {
    let mut metadata = json!({ "name": name, "labels": labels, "annotations": annotations });
    if let Some(version) = version {
        metadata["resourceVersion"] = version.to_string().into();
    }
    let mut body = json!({ "metadata": metadata });
    if let Some(subsets) = subsets {
        body["subsets"] = subsets.clone();
    }
    body
}

/// Builds the `subsets` by which Services route to the leader: its pod's address and the ports. Returns `None` if they are already correct or the
/// address is unknown.
pub(super) fn subsets(
    current: Option<&Object>,
    pod: &Object,
    own_ip: Option<&str>,
    namespace: &str,
    ports: &[Value],
) -> Option<Value> {
    let of_pod = pod.pod.clone().unwrap_or_default();
    let ip = own_ip.or(of_pod.ip.as_deref())?;
    let mut address = json!({
        "ip": ip,
        "targetRef": {
            "kind": "Pod",
            "name": pod.name,
            "namespace": namespace,
            "uid": of_pod.uid,
            "resourceVersion": pod.version.to_string(),
        },
    });
    if let Some(hostname) = &of_pod.hostname {
        address["hostname"] = hostname.as_str().into();
    }
    if let Some(node) = &of_pod.node {
        address["nodeName"] = node.as_str().into();
    }
    let wanted = json!([{ "addresses": [address], "ports": ports }]);
    let now = current.and_then(|object| object.subsets.as_ref());
    (!now.is_some_and(|now| same_subsets(now, &wanted))).then_some(wanted)
}

/// Compares two `subsets`. It ignores the pod's version in an address, which changes with each status report and has no effect.
fn same_subsets(left: &Value, right: &Value) -> bool {
    let comparable = |subsets: &Value| -> Option<(Value, Value, Vec<Value>)> {
        let [subset] = subsets.as_array()?.as_slice() else {
            return None;
        };
        let [address] = subset["addresses"].as_array()?.as_slice() else {
            return None;
        };
        let ports = subset["ports"].as_array()?.iter().map(|port| {
            json!([
                port["name"],
                port["port"],
                port["protocol"].as_str().unwrap_or("TCP")
            ])
        });
        let target = json!([address["targetRef"]["name"], address["targetRef"]["uid"]]);
        Some((address["ip"].clone(), target, ports.collect()))
    };
    comparable(left).is_some() && comparable(left) == comparable(right)
}

/// Returns the empty `subsets` that make Services route nowhere, or `None` if they are already empty.
pub(super) fn no_subsets(object: &Object) -> Option<Value> {
    object.has_subsets().then(|| json!([]))
}

/// How pods are labelled by role.
#[derive(Debug, Clone, Default)]
pub(super) struct RoleLabels {
    pub(super) role: String,
    pub(super) leader: String,
    pub(super) follower: String,
    pub(super) standby_leader: String,
    pub(super) temporary: Option<String>,
    /// The labels that a pod has only while its data directory is being created.
    pub(super) bootstrap: BTreeMap<String, String>,
}

impl RoleLabels {
    /// The labels for the pod of a member with this document. `None` removes a label.
    pub(super) fn labels(&self, member: &Member, leads: bool) -> BTreeMap<String, Option<String>> {
        let role = member.role;
        let running = member.state == Some(PgState::Running);
        let (value, temporary) = if leads {
            let value = match role {
                Some(Role::StandbyLeader) => &self.standby_leader,
                _ => &self.leader,
            };
            (Some(value.clone()), Some("primary".to_owned()))
        } else if running && role != Some(Role::Primary) {
            let text = role.map(wire::role_text).map(str::to_owned);
            let value = match role {
                Some(Role::Replica) => Some(self.follower.clone()),
                _ => text.clone(),
            };
            (value, text)
        } else {
            (None, None)
        };
        let mut labels = BTreeMap::from([(self.role.clone(), value)]);
        if let Some(name) = &self.temporary {
            labels.insert(name.clone(), temporary);
        }
        let making = matches!(
            member.state,
            Some(
                PgState::InitializingNewCluster
                    | PgState::RunningCustomBootstrap
                    | PgState::StartingAfterCustomBootstrap
                    | PgState::CreatingReplica
            )
        );
        for (name, value) in &self.bootstrap {
            labels.insert(name.clone(), making.then(|| value.clone()));
        }
        labels
    }
}

#[cfg(test)]
mod tests;
