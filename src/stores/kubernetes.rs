//! Uses Kubernetes itself as the store. ConfigMaps or Endpoints hold the cluster's state, and pods hold its members' documents (spec/dcs.md §5.7).
//!
//! Nothing expires in Kubernetes, so each reader judges the leader's lease by its own clock ([`cache`]). Each writer names the version that its
//! decision was based on, so one of two concurrent writers gets a conflict ([`leader`]).
//!
//! No client library is used, because the maintained one brings its own framework, and hides which requests may have been carried out and which
//! server was asked.

pub mod access;
mod api;
mod cache;
mod leader;
mod object;
mod watcher;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use howdah_core::cluster::{Cluster, Leader, Member, wire};
use howdah_core::mutex::lock;
use howdah_core::types::{MemberName, Moment, Revision};
use howdah_member::dcs::{
    Dcs, DcsError, Document, Expect, Freshness, Identity, Lease, Refusal, Write,
};
use howdah_support::clock;
use serde_json::{Value, json};
use tokio::sync::watch;

use self::access::Access;
use self::api::{Api, Failure};
use self::cache::{Cache, Kind};
use self::object::{Annotations, LeaderAnnotations, Names, Object, Part, RoleLabels};
use self::watcher::Source;
use super::calls::{may_be_ours, nameless, read_in_time};
use super::copy;
use super::watching::WatchTask;

/// Opens the store without sending anything, so unreachable API servers are noticed only at the first call. Needs a running tokio runtime.
///
/// # Errors
/// Fails if the API server's URL is invalid.
pub fn connect(
    identity: &Identity,
    settings: &howdah_config::Kubernetes,
    scope: &str,
    access: Access,
) -> anyhow::Result<Arc<Kubernetes>> {
    let api = Arc::new(Api::new(
        access,
        &settings.retriable_http_codes,
        identity.timings(),
    )?);
    let mut labels = settings.labels.clone();
    labels.insert(settings.scope_label.clone(), scope.to_owned());
    let names = Names {
        scope: scope.to_owned(),
        group: identity.group,
        use_endpoints: settings.use_endpoints,
        labels,
    };
    let cache = Arc::new(Cache::new(
        identity.name.clone(),
        names.clone(),
        identity.ttl,
    ));
    let base = format!("/api/v1/namespaces/{}", settings.namespace);
    let state = if settings.use_endpoints {
        "endpoints"
    } else {
        "configmaps"
    };
    let source = |kind, plural: &str| Source {
        kind,
        path: format!("{base}/{plural}"),
        selector: names.selector(),
    };
    let sources = [source(Kind::State, state), source(Kind::Pod, "pods")];
    let [state, pods] = sources
        .clone()
        .map(|source| watcher::run(Arc::clone(&api), Arc::clone(&cache), source));
    let lease = watcher::announce_lease_expiry(Arc::clone(&cache));
    let servers = Arc::clone(&api);
    let bypass = settings.bypass_api_service;
    let watching = WatchTask::new(identity.name.is_some(), async move {
        let servers = async {
            if bypass {
                watcher::refresh_servers(servers).await;
            }
        };
        tokio::join!(state, pods, lease, servers);
    });
    let ports = if settings.ports.is_empty() {
        vec![json!({ "port": 5432 })]
    } else {
        settings.ports.iter().cloned().map(Value::Object).collect()
    };
    let [state, pods] = sources;
    Ok(Arc::new(Kubernetes {
        name: identity.name.clone(),
        process: format!("{:016x}", rand::random::<u64>()),
        api,
        cache,
        names,
        state,
        pods,
        services: format!("{base}/services"),
        namespace: settings.namespace.clone(),
        pod_ip: settings.pod_ip.clone(),
        ports,
        role_labels: RoleLabels {
            role: settings.role_label.clone(),
            leader: settings.leader_label_value.clone(),
            follower: settings.follower_label_value.clone(),
            standby_leader: settings.standby_leader_label_value.clone(),
            temporary: settings.tmp_role_label.clone(),
            bootstrap: settings.bootstrap_labels.clone(),
        },
        services_kept: Mutex::default(),
        own_pod: OnceLock::new(),
        watching,
    }))
}

/// One node's connection to Kubernetes.
pub struct Kubernetes {
    name: Option<MemberName>,
    /// A random name with which this process signs the leader key.
    process: String,
    api: Arc<Api>,
    cache: Arc<Cache>,
    names: Names,
    state: Source,
    pods: Source,
    services: String,
    namespace: String,
    pod_ip: Option<String>,
    ports: Vec<Value>,
    role_labels: RoleLabels,
    services_kept: Mutex<ServicesState>,
    /// The UID of this member's pod, known after the first write to it. A force-deleted pod may keep running while a new pod has its name.
    own_pod: OnceLock<String>,
    watching: WatchTask,
}

/// What is known about the Services that keep Kubernetes from deleting the Endpoints.
#[derive(Debug, Default)]
struct ServicesState {
    /// The parts whose Service exists.
    parts: Vec<Part>,
    /// After the creation of a Service was refused, the time before which it is not retried.
    refused_until: Option<Moment>,
}

/// The delay before retrying a Service whose creation was refused.
const SERVICE_RETRY_DELAY: Duration = Duration::from_secs(600);
/// The maximum number of attempts in one call. Conflicts arise when others write other annotations of the same object.
const MAX_ATTEMPTS: u32 = 4;

/// The outcome of a write that ended in `failure`, when nothing can be learned by reading back.
fn failed<T>(failure: Failure) -> Write<T> {
    match failure {
        Failure::Unreachable(error) | Failure::Ambiguous(error) => Write::Unknown(error),
        Failure::Rejected(detail) | Failure::Forbidden(detail) => {
            Write::Refused(Refusal::Rejected(detail))
        }
        Failure::Conflict | Failure::Absent | Failure::Gone => {
            Write::Refused(Refusal::Precondition)
        }
    }
}

impl Kubernetes {
    /// How long the data from the watches is trusted.
    fn settled(&self) -> Duration {
        copy::max_cache_age(self.api.timings.get().ttl)
    }

    /// The URLs of the API servers, in the order in which they are tried. Meant for display.
    #[must_use]
    pub fn servers(&self) -> Vec<String> {
        self.api.servers()
    }

    fn path(&self, part: Part) -> String {
        format!("{}/{}", self.state.path, self.names.name(part))
    }

    /// Lists all objects and pods with consistent reads and updates the cache.
    async fn read_all(&self, deadline: Moment) -> Result<Cluster, Failure> {
        tokio::try_join!(
            watcher::refresh(&self.api, &self.cache, &self.state, deadline),
            watcher::refresh(&self.api, &self.cache, &self.pods, deadline),
        )?;
        Ok(self.cache.snapshot())
    }

    /// Reads one of the cluster's state objects and updates the cache.
    async fn read(&self, deadline: Moment, part: Part) -> Result<Option<Object>, Failure> {
        let found = self.api.get(deadline, &self.path(part)).await?;
        if let Some(object) = &found {
            self.cache.put(Kind::State, object.clone(), false);
        }
        Ok(found)
    }

    async fn read_back(&self, deadline: Moment, part: Part) -> Option<Option<Object>> {
        read_in_time(deadline, self.read(deadline, part)).await
    }

    async fn patch(
        &self,
        deadline: Moment,
        part: Part,
        annotations: &Annotations,
        version: Option<u64>,
        subsets: Option<&Value>,
    ) -> Result<Object, Failure> {
        let name = self.names.name(part);
        let labels = self.names.own_labels();
        let body = object::body(&name, &labels, annotations, version, subsets);
        let object = self.api.patch(deadline, &self.path(part), &body).await?;
        self.cache.put(Kind::State, object.clone(), false);
        Ok(object)
    }

    async fn create(
        &self,
        deadline: Moment,
        part: Part,
        annotations: &Annotations,
        subsets: Option<&Value>,
    ) -> Result<Object, Failure> {
        let name = self.names.name(part);
        let present: Annotations = annotations
            .iter()
            .filter(|(_, value)| value.is_some())
            .map(|(name, value)| (*name, value.clone()))
            .collect();
        let labels = self.names.own_labels();
        let body = object::body(&name, &labels, &present, None, subsets);
        let created = self.api.create(deadline, &self.state.path, &body).await;
        let object = created.map_err(|failure| match failure {
            Failure::Absent => Failure::Rejected(format!(
                "there is no namespace {}; see kubernetes.namespace",
                self.namespace
            )),
            other => other,
        })?;
        self.cache.put(Kind::State, object.clone(), false);
        // If the object existed before, it may have been deleted together with its Service.
        self.kept().parts.retain(|kept| *kept != part);
        self.keep_endpoints(deadline).await;
        Ok(object)
    }

    fn kept(&self) -> MutexGuard<'_, ServicesState> {
        // Every change is one call, so the state stays valid after a panic elsewhere.
        lock(&self.services_kept)
    }

    /// Creates the Services that keep Kubernetes from deleting the cluster's Endpoints.
    ///
    /// When the controller manager starts, it deletes all Endpoints without a Service of the same name. It also deletes them as soon as that Service
    /// is deleted (`checkLeftoverEndpoints` and `syncService` of its endpoints controller). The leader's Endpoints have the Service that clients use.
    /// The others each get a Service that routes nowhere.
    async fn keep_endpoints(&self, deadline: Moment) {
        let now = clock::now();
        if !self.names.use_endpoints || self.kept().refused_until.is_some_and(|until| now < until) {
            return;
        }
        for part in [Part::Config, Part::Sync, Part::Failover] {
            if self.kept().parts.contains(&part) || self.cache.part(part).is_none() {
                continue;
            }
            let name = self.names.name(part);
            let body = json!({
                "metadata": { "name": name, "labels": self.names.own_labels() },
                "spec": { "clusterIP": "None" },
            });
            match self.api.create(deadline, &self.services, &body).await {
                Ok(_) | Err(Failure::Conflict) => self.kept().parts.push(part),
                Err(Failure::Rejected(detail) | Failure::Forbidden(detail)) => {
                    self.kept().refused_until = Some(now + SERVICE_RETRY_DELAY);
                    tracing::warn!(
                        "cannot create the Service {name}; without it, Kubernetes deletes the Endpoints of that name: {detail}"
                    );
                    return;
                }
                Err(failure) => {
                    let error = self.api.error(failure);
                    tracing::debug!(%error, name, "the Service that keeps the Endpoints has not been created yet");
                    return;
                }
            }
        }
    }

    /// Writes the `status` annotation and the labels of the pod `name`.
    async fn patch_pod(
        &self,
        deadline: Moment,
        name: &str,
        status: Option<&str>,
        labels: &BTreeMap<String, Option<String>>,
    ) -> Result<(), Failure> {
        let mut body = json!({
            "metadata": { "name": name, "labels": labels, "annotations": { "status": status } },
        });
        let is_own = self.name.as_ref().is_some_and(|me| me.as_str() == name);
        if let Some(uid) = self.own_pod.get().filter(|_| is_own) {
            // With the UID, the API server does not change another pod of the same name.
            body["metadata"]["uid"] = json!(uid);
        }
        let path = format!("{}/{name}", self.pods.path);
        let pod = self.api.patch(deadline, &path, &body).await?;
        if let Some(own) = pod.pod.as_ref().filter(|_| is_own) {
            self.own_pod.get_or_init(|| own.uid.clone());
        }
        self.cache.put(Kind::Pod, pod, false);
        Ok(())
    }

    /// Removes the leader's label from the other pods that still have it. A pod that was lost with its node keeps the label until Kubernetes gives up
    /// on the node, and a Service that selects by the label keeps sending clients there.
    async fn unlabel_others(&self, deadline: Moment, me: &MemberName) {
        let RoleLabels {
            role,
            leader,
            standby_leader,
            follower,
            temporary,
            ..
        } = &self.role_labels;
        let mut leading = vec![leader.as_str(), standby_leader.as_str()];
        leading.retain(|value| value != follower);
        for pod in self.cache.others_with(me.as_str(), role, &leading) {
            let removed = [Some(role), temporary.as_ref()].into_iter().flatten();
            let labels: BTreeMap<&String, Option<()>> = removed.map(|name| (name, None)).collect();
            // The patch names the pod's version. If that pod has become the leader meanwhile, it has written to itself and the patch fails.
            let body = json!({ "metadata": {
                "name": pod.name, "labels": labels, "resourceVersion": pod.version.to_string(),
            } });
            let path = format!("{}/{}", self.pods.path, pod.name);
            match self.api.patch(deadline, &path, &body).await {
                Ok(pod) => self.cache.put(Kind::Pod, pod, false),
                Err(Failure::Conflict | Failure::Absent) => {}
                Err(failure) => {
                    let error = self.api.error(failure);
                    tracing::warn!(
                        "the pod {} is still labelled as the leader: {error}",
                        pod.name
                    );
                }
            }
        }
    }

    fn no_pod(name: &str) -> Refusal {
        Refusal::Rejected(format!(
            "there is no pod {name}: with kubernetes, a member's name must be its pod's"
        ))
    }

    /// Patches the object. With `version`, the object must exist with that version. Without it, a missing object is created.
    async fn write(
        &self,
        deadline: Moment,
        part: Part,
        annotations: &Annotations,
        version: Option<u64>,
    ) -> Result<Object, Failure> {
        for _ in 0..MAX_ATTEMPTS {
            match self.patch(deadline, part, annotations, version, None).await {
                Err(Failure::Absent) if version.is_none() => {}
                // Without a version, a conflict can only be between the API server and its own store, so retry.
                Err(Failure::Conflict) if version.is_none() => continue,
                other => return other,
            }
            match self.create(deadline, part, annotations, None).await {
                Err(Failure::Conflict) => {}
                other => return other,
            }
        }
        Err(Failure::Ambiguous(self.api.describe(
            "the object changes faster than it can be written",
        )))
    }

    /// Writes a document that must not exist.
    async fn write_new(
        &self,
        deadline: Moment,
        document: Document,
        part: Part,
        annotations: &Annotations,
    ) -> Result<Object, Failure> {
        match self.read(deadline, part).await? {
            None => self.create(deadline, part, annotations, None).await,
            Some(object) if object::holds(&object, document) => Err(Failure::Conflict),
            Some(object) => {
                let version = Some(object.version);
                self.patch(deadline, part, annotations, version, None).await
            }
        }
    }
}

/// Whether the object has exactly these annotation values, which suggests that an unanswered write was applied.
fn is_as_written(object: &Object, annotations: &Annotations) -> bool {
    annotations
        .iter()
        .all(|(name, value)| object.annotation(name) == value.as_deref())
}

#[async_trait]
impl Dcs for Kubernetes {
    fn store(&self) -> &'static str {
        "kubernetes"
    }

    async fn load(&self, freshness: Freshness) -> Result<Cluster, DcsError> {
        if freshness == Freshness::Recent && self.cache.is_alive(self.settled()) {
            return Ok(self.cache.snapshot());
        }
        let loaded = self.read_all(self.api.timings.deadline()).await;
        loaded.map_err(|failure| self.api.error(failure))
    }

    async fn load_groups(&self) -> Result<BTreeMap<u32, Cluster>, DcsError> {
        let deadline = self.api.timings.deadline();
        let listed = tokio::try_join!(
            self.api
                .list(deadline, &self.state.path, &self.state.selector),
            self.api
                .list(deadline, &self.pods.path, &self.pods.selector),
        );
        listed
            .map(|(state, pods)| self.names.assemble_groups(&state.0, &pods.0))
            .map_err(|failure| self.api.error(failure))
    }

    fn changes(&self) -> watch::Receiver<u64> {
        self.watching.begin();
        self.cache.changes()
    }

    async fn acquire(&self) -> Write<Lease> {
        self.write_leader().await
    }

    async fn adopt(&self, leader: &Leader) -> Write<Lease> {
        self.adopt_key(leader).await
    }

    async fn take_over(&self, from: &Leader) -> Write<Lease> {
        self.replace(from).await
    }

    /// Takes only a free key, by the create-only path, as Patroni does (spec/dcs.md §4.1).
    async fn take(&self) -> Write<Lease> {
        self.write_leader().await
    }

    async fn renew(&self, lease: &Lease) -> Write {
        self.renew_key(lease).await
    }

    /// A member is a pod, so it stays listed as long as the pod exists.
    fn lists_silent_members(&self) -> bool {
        true
    }

    async fn release(&self, lease: Lease) -> Write {
        self.release_key(&lease).await
    }

    async fn hand_over(&self, lease: Lease, candidate: &Member) -> (Write, Option<Lease>) {
        match self.hand_over_key(&lease, &candidate.name).await {
            Write::Refused(Refusal::Precondition) => (Write::Refused(Refusal::Precondition), None),
            Write::Done(()) => (Write::Done(()), None),
            other => (other, Some(lease)),
        }
    }

    async fn put_member(&self, value: &str) -> Write {
        let Some(me) = &self.name else {
            return nameless();
        };
        let deadline = self.api.timings.deadline();
        self.keep_endpoints(deadline).await;
        let leads = self.cache.has_leader()
            && self.cache.part(Part::Leader).is_some_and(|object| {
                LeaderAnnotations::of(&object).leader.as_deref() == Some(me.as_str())
            });
        let member = wire::parse_member(me.clone(), None, value);
        let labels = self.role_labels.labels(&member, leads);
        if leads {
            self.unlabel_others(deadline, me).await;
        }
        // A watch that died silently must not keep this node from writing.
        let known = self
            .cache
            .pod(me.as_str())
            .filter(|_| self.cache.is_alive(self.settled()));
        let same = known.is_some_and(|pod| {
            let labelled = labels
                .iter()
                .all(|(name, value)| pod.labels.get(name) == value.as_ref());
            let published = pod.annotation("status");
            labelled && published.is_some_and(|published| wire::same_text(published, value))
        });
        if same {
            return Write::Done(());
        }
        match self
            .patch_pod(deadline, me.as_str(), Some(value), &labels)
            .await
        {
            Ok(()) => Write::Done(()),
            Err(Failure::Absent) => Write::Refused(Self::no_pod(me.as_str())),
            Err(failure) => failed(failure),
        }
    }

    async fn delete_member(&self) -> Write {
        let Some(me) = &self.name else {
            return nameless();
        };
        let deadline = self.api.timings.deadline();
        let labels = BTreeMap::from([(self.role_labels.role.clone(), None)]);
        match self.patch_pod(deadline, me.as_str(), None, &labels).await {
            Ok(()) | Err(Failure::Absent) => Write::Done(()),
            Err(failure) => failed(failure),
        }
    }

    async fn put(&self, document: Document, value: &str, expect: Expect) -> Write<Revision> {
        let Some(part) = object::part_of(document) else {
            return Write::Done(Revision(0));
        };
        let mut annotations = match object::split(document, value) {
            Ok(annotations) => annotations,
            Err(detail) => return Write::Refused(Refusal::Rejected(detail)),
        };
        if let (Document::Initialize, Expect::At(revision)) = (document, expect)
            && let Some(object) = self.cache.part(part)
            && is_as_written(&object, &annotations)
        {
            // The API server keeps the version of an object that a patch does not change.
            annotations.insert("initialize_confirmed", Some(revision.0.to_string()));
        }
        let deadline = self.api.timings.deadline();
        if matches!(
            (document, expect, value),
            (Document::Initialize, Expect::Absent, "")
        ) && let Some(name) = self.cache.sibling_in_other_store()
        {
            return Write::Refused(Refusal::Rejected(format!(
                "the pod {name} serves with another store, so this pod creates no second cluster; give the StatefulSet its former store"
            )));
        }
        let written = match expect {
            Expect::Anything => self.write(deadline, part, &annotations, None).await,
            Expect::At(revision) => {
                self.write(deadline, part, &annotations, Some(revision.0))
                    .await
            }
            Expect::Absent => self.write_new(deadline, document, part, &annotations).await,
        };
        match written {
            Ok(object) => Write::Done(Revision(object.version)),
            Err(Failure::Ambiguous(error)) => match self.read_back(deadline, part).await {
                Some(Some(object))
                    if is_as_written(&object, &annotations)
                        && may_be_ours(object.version, expect) =>
                {
                    Write::Done(Revision(object.version))
                }
                _ => Write::Unknown(error),
            },
            Err(failure) => failed(failure),
        }
    }

    async fn delete(&self, document: Document, expect: Expect) -> Write {
        let Some(part) = object::part_of(document) else {
            return Write::Done(());
        };
        let annotations = object::nothing(document);
        let deadline = self.api.timings.deadline();
        let version = match expect {
            Expect::Anything => None,
            Expect::At(revision) => Some(revision.0),
            Expect::Absent => return Write::Refused(Refusal::Precondition),
        };
        match self
            .patch(deadline, part, &annotations, version, None)
            .await
        {
            Ok(_) => Write::Done(()),
            Err(Failure::Absent) if version.is_none() => Write::Done(()),
            Err(Failure::Ambiguous(error)) => match self.read_back(deadline, part).await {
                Some(None) => Write::Done(()),
                Some(Some(object)) if is_as_written(&object, &annotations) => Write::Done(()),
                _ => Write::Unknown(error),
            },
            Err(failure) => failed(failure),
        }
    }

    /// Deletes the cluster's objects and removes the members' documents and role labels from their pods. The pods themselves are left to their owner.
    async fn delete_cluster(&self) -> Write {
        let deadline = self.api.timings.deadline();
        let selector = self.names.own_selector();
        let deleted = self.api.delete_all(deadline, &self.state.path, &selector);
        if let Err(failure) = deleted.await {
            return failed(failure);
        }
        let pods = match self.api.list(deadline, &self.pods.path, &selector).await {
            Ok((pods, _)) => pods,
            Err(failure) => return failed(failure),
        };
        let labels = BTreeMap::from([(self.role_labels.role.clone(), None)]);
        for pod in pods.iter().filter(|pod| pod.annotation("status").is_some()) {
            match self.patch_pod(deadline, &pod.name, None, &labels).await {
                Ok(()) | Err(Failure::Absent) => {}
                Err(failure) => return failed(failure),
            }
        }
        match self.read_all(deadline).await {
            Ok(_) => Write::Done(()),
            Err(failure) => Write::Unknown(self.api.error(failure)),
        }
    }

    fn set_timings(&self, ttl: Duration, retry_timeout: Duration) {
        self.cache.set_ttl(ttl);
        self.api.timings.set(ttl, retry_timeout);
    }
}

impl super::Backend for Kubernetes {}
