//! Tests the manifests in `compose/kubernetes`. An API server must accept them, and a member started from them must read its settings and have
//! exactly the permissions that it needs. This backend is not a store, so the shared suite does not run on it.

use std::collections::BTreeSet;
use std::path::Path;
use std::rc::Rc;

use anyhow::{Context, ensure};
use async_trait::async_trait;
use howdah_config::{Config, DcsSection, FakeEnvironment, Kubernetes as Section};
use serde_json::{Value, json};
use tempfile::NamedTempFile;

use crate::harness::{Backend, Case, Harness, own};
use crate::kubernetes_server::{ACCOUNT, ADMIN, Kind, Kubernetes, STRANGER, manifests};
use crate::memory::Memory;

type Outcome = anyhow::Result<()>;

/// Keeps the shared server running until the cases have finished.
pub(crate) struct Manifests {
    _kubernetes: Rc<Kubernetes>,
}

pub(crate) async fn all() -> anyhow::Result<Rc<dyn Backend>> {
    Ok(Rc::new(Manifests {
        _kubernetes: Kubernetes::shared().await?,
    }))
}

#[async_trait(?Send)]
impl Backend for Manifests {
    async fn harness(&self, case: &str) -> anyhow::Result<Box<dyn Harness>> {
        Memory.harness(case).await
    }

    fn is_store(&self) -> bool {
        false
    }

    fn own_cases(&self) -> Vec<Case> {
        let mut cases = own![
            server_takes_every_object,
            member_reads_its_settings,
            services_find_the_members,
            pods_ask_for_little_and_are_asked_how_they_are,
            whatever_looks_after_the_members_finds_them,
            a_monitor_is_taken_and_finds_the_members,
            member_with_configmaps_may_do_what_it_must,
            member_with_endpoints_may_do_what_it_must,
            only_the_extra_role_shows_the_servers,
        ];
        cases.extend(crate::chart::cases());
        cases
    }
}

const KINDS: [Kind; 2] = [Kind::ConfigMaps, Kind::Endpoints];

/// Builds an overlay into one file.
async fn built(kubernetes: &Kubernetes, kind: Kind) -> anyhow::Result<NamedTempFile> {
    let overlay = kind.overlay();
    let overlay = overlay.to_str().context("a path that is no text")?;
    older(&kubernetes.kubectl(&["kustomize", overlay]).await?)
}

/// Adapts manifests to the test server, which is older than 1.21.
/// The disruption budget gets the previous API version and loses the field that was added in 1.26.
pub(crate) fn older(text: &str) -> anyhow::Result<NamedTempFile> {
    let text = text.replace("apiVersion: policy/v1\n", "apiVersion: policy/v1beta1\n");
    let known = text
        .split_inclusive('\n')
        .filter(|line| !line.starts_with("  unhealthyPodEvictionPolicy:"));
    let file = tempfile::Builder::new().suffix(".yaml").tempfile()?;
    std::fs::write(&file, known.collect::<String>())?;
    Ok(file)
}

/// The objects of an overlay, as `kubectl` would submit them.
async fn objects(kubernetes: &Kubernetes, kind: Kind) -> anyhow::Result<Vec<Value>> {
    submitted(kubernetes, built(kubernetes, kind).await?.path()).await
}

/// The objects in a file, as `kubectl` would submit them.
pub(crate) async fn submitted(kubernetes: &Kubernetes, file: &Path) -> anyhow::Result<Vec<Value>> {
    let file = file.to_str().context("a path that is no text")?;
    let text = kubernetes
        .kubectl(&["create", "--dry-run=client", "-o", "json", "-f", file])
        .await?;
    let objects = serde_json::Deserializer::from_str(&text).into_iter();
    Ok(objects.collect::<Result<_, _>>()?)
}

pub(crate) fn named<'a>(objects: &'a [Value], kind: &str, name: &str) -> anyhow::Result<&'a Value> {
    objects
        .iter()
        .find(|object| object["kind"] == kind && object["metadata"]["name"] == name)
        .with_context(|| format!("no {kind} {name}"))
}

/// `kubectl` rejects fields that the server does not know, and the server rejects invalid values.
async fn server_takes_every_object() -> Outcome {
    let kubernetes = Kubernetes::shared().await?;
    let wanted = [
        "networkpolicy.networking.k8s.io/demo",
        "poddisruptionbudget.policy/demo",
        "role.rbac.authorization.k8s.io/demo",
        "rolebinding.rbac.authorization.k8s.io/demo",
        "service/demo",
        "service/demo-members",
        "service/demo-replica",
        "serviceaccount/demo",
        "statefulset.apps/demo",
    ];
    for kind in KINDS {
        let namespace = format!("dry-{}", kind.plural());
        kubernetes.namespace(&namespace).await?;
        let file = built(&kubernetes, kind).await?;
        let file = file.path().to_str().context("a path that is no text")?;
        let said = kubernetes
            .kubectl(&["apply", "--dry-run=server", "-n", &namespace, "-f", file])
            .await?;
        let taken: BTreeSet<&str> = said
            .lines()
            .filter_map(|line| line.strip_suffix(" created (server dry run)"))
            .collect();
        let keepers = match kind {
            Kind::ConfigMaps => &[][..],
            Kind::Endpoints => &[
                "service/demo-config",
                "service/demo-failover",
                "service/demo-sync",
            ],
        };
        let wanted = wanted.iter().chain(keepers).copied().collect();
        ensure!(taken == wanted, "{kind:?}: {said}");
        let path = format!("/apis/apps/v1/namespaces/{namespace}/statefulsets/demo");
        let answer = kubernetes.ask(ADMIN, "GET", &path, None).await?;
        ensure!(answer.status == 404, "not dry at all: {answer:?}");
    }
    let bypass = manifests().join("bypass.yaml");
    let bypass = bypass.to_str().context("a path that is no text")?;
    let said = kubernetes
        .kubectl(&["apply", "--dry-run=server", "-f", bypass])
        .await?;
    ensure!(said.lines().count() == 2, "{said}");
    Ok(())
}

/// An environment variable that the Dockerfile sets in the image.
fn of_the_image(name: &str) -> anyhow::Result<(String, String)> {
    let recipe = include_str!("../../../docker/Dockerfile");
    let value = recipe
        .split_whitespace()
        .find_map(|word| word.strip_prefix(name)?.strip_prefix('='))
        .with_context(|| format!("the image has no {name}"))?;
    Ok((name.to_owned(), value.to_owned()))
}

/// The environment of a pod's container, with test values for what the node would fill in from the pod's fields and from Secrets.
pub(crate) fn environment(pod: &Value, ip: &str) -> anyhow::Result<Vec<(String, String)>> {
    let mut found = vec![of_the_image("PGDATA")?];
    for variable in pod["spec"]["containers"][0]["env"]
        .as_array()
        .context("no environment")?
    {
        let name = variable["name"].as_str().context("no name")?;
        let from = &variable["valueFrom"];
        let mut value = match (
            variable["value"].as_str(),
            from["fieldRef"]["fieldPath"].as_str(),
        ) {
            (Some(value), None) => value.to_owned(),
            (None, Some("metadata.name")) => "demo-0".to_owned(),
            (None, Some("metadata.namespace")) => "there".to_owned(),
            (None, Some("status.podIP")) => ip.to_owned(),
            (None, None) => from["secretKeyRef"]["key"]
                .as_str()
                .context("no value")?
                .to_owned(),
            _ => anyhow::bail!("not known here: {variable}"),
        };
        // A value can refer only to variables that come before it in the list.
        for (earlier, replacement) in &found {
            value = value.replace(&format!("$({earlier})"), replacement);
        }
        found.push((name.to_owned(), value));
    }
    Ok(found)
}

fn settings(objects: &[Value]) -> anyhow::Result<(Config, Section)> {
    settings_at(objects, "10.1.2.3")
}

/// The settings of a pod with this address.
fn settings_at(objects: &[Value], ip: &str) -> anyhow::Result<(Config, Section)> {
    let set = named(objects, "StatefulSet", "demo")?;
    let variables = environment(&set["spec"]["template"], ip)?;
    let variables: Vec<(&str, &str)> = variables
        .iter()
        .map(|(name, value)| (name.as_str(), value.as_str()))
        .collect();
    let loaded = Config::load(None, &FakeEnvironment::new(&variables))
        .map_err(|faults| anyhow::anyhow!("{faults}"))?;
    ensure!(loaded.warnings.is_empty(), "{:?}", loaded.warnings);
    let DcsSection::Kubernetes(section) = &loaded.config.dcs else {
        anyhow::bail!("the store is {:?}", loaded.config.dcs);
    };
    let section = section.clone();
    Ok((loaded.config, section))
}

async fn member_reads_its_settings() -> Outcome {
    let kubernetes = Kubernetes::shared().await?;
    for kind in KINDS {
        let objects = objects(&kubernetes, kind).await?;
        let (config, section) = settings(&objects)?;
        ensure!(config.name.as_str() == "demo-0" && config.scope == "demo");
        ensure!(section.namespace == "there", "{section:?}");
        ensure!(section.use_endpoints == (kind == Kind::Endpoints));
        ensure!(section.pod_ip.as_deref() == Some("10.1.2.3"));
        let reached = config.postgresql.connect_address.to_string();
        ensure!(reached == "10.1.2.3:5432", "{reached}");
        let reached = config.restapi.connect_address.to_string();
        ensure!(reached == "10.1.2.3:8008", "{reached}");
        // Changes through the REST API need a password, and failsafe mode keeps the cluster up during an API server outage.
        let authentication = config.restapi.authentication.as_ref();
        let password = authentication.map(|it| it.password.expose().to_owned());
        ensure!(password.as_deref() == Some("restapi"), "{authentication:?}");
        let dynamic = &config.bootstrap.from_environment;
        ensure!(
            dynamic.get("failsafe_mode") == Some(&json!(true)),
            "{dynamic:?}"
        );
        ensure!(
            dynamic.get("synchronous_mode") == Some(&json!("quorum")),
            "{dynamic:?}"
        );
        let (config, _) = settings_at(&objects, "fd00::5")?;
        let reached = config.postgresql.connect_address.to_string();
        ensure!(reached == "[fd00::5]:5432", "{reached}");
        let reached = config.restapi.connect_address.to_string();
        ensure!(reached == "[fd00::5]:8008", "{reached}");
        let listens = config.postgresql.listen.listen_addresses();
        ensure!(listens == "*" && config.restapi.listen.host == "*");
        // A pod counts as a member only if it has the configured labels and the scope label.
        let set = named(&objects, "StatefulSet", "demo")?;
        let labels = &set["spec"]["template"]["metadata"]["labels"];
        for (name, value) in &section.labels {
            ensure!(
                labels[name] == *value.as_str(),
                "{labels} lacks {name}={value}"
            );
        }
        ensure!(
            labels[&section.scope_label] == *config.scope.as_str(),
            "{labels}"
        );
    }
    Ok(())
}

/// The Services select the cluster's pods by role. With Endpoints, the leader's Service has no selector, because the leader writes them itself.
async fn services_find_the_members() -> Outcome {
    let kubernetes = Kubernetes::shared().await?;
    for kind in KINDS {
        let objects = objects(&kubernetes, kind).await?;
        let (config, section) = settings(&objects)?;
        let set = named(&objects, "StatefulSet", "demo")?;
        let pods = &set["spec"]["template"]["metadata"]["labels"];
        let role = |value: &str| {
            let mut labels = pods.clone();
            labels[&section.role_label] = json!(value);
            labels
        };
        let selector = |name: &str| {
            Ok::<_, anyhow::Error>(named(&objects, "Service", name)?["spec"]["selector"].clone())
        };
        let leader = match kind {
            Kind::ConfigMaps => role(&section.leader_label_value),
            Kind::Endpoints => Value::Null,
        };
        // With Endpoints, the leader object is named after the scope, so its Service must be too.
        ensure!(selector(&config.scope)? == leader, "{kind:?}");
        // The Service must ignore readiness, because a hung node stops reporting it even if the leader is healthy.
        let unready =
            &named(&objects, "Service", &config.scope)?["spec"]["publishNotReadyAddresses"];
        ensure!((*unready == true) == (kind == Kind::ConfigMaps), "{kind:?}");
        ensure!(selector("demo-replica")? == role(&section.follower_label_value));
        ensure!(selector("demo-members")? == *pods);
        ensure!(set["spec"]["serviceName"] == "demo-members");
        // Kubernetes deletes Endpoints that have no Service.
        for kept in ["demo-config", "demo-sync", "demo-failover"] {
            let service = named(&objects, "Service", kept).ok();
            ensure!(
                service.is_some() == (kind == Kind::Endpoints),
                "{kind:?}: {kept}"
            );
            let spec = service.map(|service| &service["spec"]);
            ensure!(spec.is_none_or(|spec| *spec == json!({ "clusterIP": "None" })));
        }
    }
    Ok(())
}

/// The pods meet Kubernetes' strictest pod security standard, the data directory is on a volume, and the probes reach the REST API.
async fn pods_ask_for_little_and_are_asked_how_they_are() -> Outcome {
    let kubernetes = Kubernetes::shared().await?;
    for kind in KINDS {
        let objects = objects(&kubernetes, kind).await?;
        let (config, _) = settings(&objects)?;
        let set = named(&objects, "StatefulSet", "demo")?;
        let pod = &set["spec"]["template"]["spec"];
        ensure!(pod["serviceAccountName"] == ACCOUNT);
        let context = &pod["securityContext"];
        ensure!(context["runAsNonRoot"] == true, "{context}");
        ensure!(context["seccompProfile"]["type"] == "RuntimeDefault");
        // The container's group must be able to write to the volumes.
        ensure!(context["fsGroup"] == context["runAsGroup"], "{context}");
        let container = &pod["containers"][0];
        let wanted = json!({
            "allowPrivilegeEscalation": false,
            "readOnlyRootFilesystem": true,
            "capabilities": { "drop": ["ALL"] },
        });
        ensure!(container["securityContext"] == wanted, "{container}");
        let mounts = container["volumeMounts"].as_array().context("no mounts")?;
        let is_in_a_volume = mounts.iter().any(|mount| {
            let path = mount["mountPath"].as_str();
            path.is_some_and(|path| config.postgresql.data_dir.starts_with(path))
        });
        ensure!(is_in_a_volume, "{:?}", config.postgresql.data_dir);
        let ports = container["ports"].as_array().context("no ports")?;
        for (probe, path) in [
            ("livenessProbe", "/liveness"),
            ("readinessProbe", "/readiness"),
        ] {
            let get = &container[probe]["httpGet"];
            ensure!(get["path"] == path, "{get}");
            let port = ports.iter().find(|port| port["name"] == get["port"]);
            let port = &port.context("a probe of no port")?["containerPort"];
            let listens = config.restapi.listen.port.map(u64::from);
            ensure!(port.as_u64() == listens, "{probe}: {port}");
        }
    }
    Ok(())
}

/// The disruption budget, the spread constraint and the network policy select the members' pods and the right ports.
async fn whatever_looks_after_the_members_finds_them() -> Outcome {
    let kubernetes = Kubernetes::shared().await?;
    for kind in KINDS {
        let objects = objects(&kubernetes, kind).await?;
        let set = named(&objects, "StatefulSet", "demo")?;
        let pod = &set["spec"]["template"];
        let members = json!({ "matchLabels": pod["metadata"]["labels"] });
        let budget = named(&objects, "PodDisruptionBudget", "demo")?;
        ensure!(budget["spec"] == json!({ "maxUnavailable": 1, "selector": members }));
        let spread = &pod["spec"]["topologySpreadConstraints"][0];
        ensure!(spread["labelSelector"] == members, "{spread}");
        let policy = &named(&objects, "NetworkPolicy", "demo")?["spec"];
        ensure!(policy["podSelector"] == members, "{policy}");
        let (config, _) = settings(&objects)?;
        let rules = policy["ingress"].as_array().context("no rules")?;
        for rule in rules {
            // Only PostgreSQL's port is open to everyone, because it requires a password. Health checks and settings are restricted.
            let open = rule["from"].is_null();
            let port = rule["ports"][0]["port"].as_u64();
            ensure!(open == (port == Some(config.postgresql.listen.port.into())));
            ensure!(open || rule["from"][0]["podSelector"] == members, "{rule}");
        }
        let resources = &pod["spec"]["containers"][0]["resources"];
        ensure!(resources["limits"]["memory"] == resources["requests"]["memory"]);
        ensure!(resources["limits"]["cpu"].is_null(), "{resources}");
    }
    Ok(())
}

/// The parts of the Prometheus operator's `PodMonitor` definition that our monitor uses. The server drops every field that is not listed.
fn pod_monitors() -> Value {
    let text = json!({ "type": "string" });
    let endpoint = json!({ "type": "object", "properties": { "port": text, "path": text } });
    let labels = json!({ "type": "object", "additionalProperties": text });
    let spec = json!({
        "type": "object",
        "required": ["podMetricsEndpoints", "selector"],
        "properties": {
            "podMetricsEndpoints": { "type": "array", "items": endpoint },
            "selector": { "type": "object", "properties": { "matchLabels": labels } },
        },
    });
    let schema = json!({ "type": "object", "required": ["spec"], "properties": { "spec": spec } });
    json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": { "name": "podmonitors.monitoring.coreos.com" },
        "spec": {
            "group": "monitoring.coreos.com",
            "scope": "Namespaced",
            "names": { "kind": "PodMonitor", "plural": "podmonitors" },
            "versions": [{
                "name": "v1",
                "served": true,
                "storage": true,
                "schema": { "openAPIV3Schema": schema },
            }],
        },
    })
}

async fn a_monitor_is_taken_and_finds_the_members() -> Outcome {
    let kubernetes = Kubernetes::shared().await?;
    let kinds = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    let made = kubernetes.ask(ADMIN, "POST", kinds, Some(pod_monitors()));
    made.await?.good()?;
    kubernetes.namespace("watched").await?;
    let file = manifests().join("monitor.yaml");
    let file = file.to_str().context("a path that is no text")?;
    let apply = ["apply", "-n", "watched", "-f", file];
    crate::harness::eventually("the monitor", async || {
        kubernetes.kubectl(&apply).await.ok()
    })
    .await?;
    let path = "/apis/monitoring.coreos.com/v1/namespaces/watched/podmonitors/demo";
    let kept = kubernetes.ask(ADMIN, "GET", path, None).await?.good()?;
    let endpoint = json!({ "port": "rest", "path": "/metrics" });
    for kind in KINDS {
        let objects = objects(&kubernetes, kind).await?;
        let pod = &named(&objects, "StatefulSet", "demo")?["spec"]["template"];
        let members = json!({ "matchLabels": pod["metadata"]["labels"] });
        let wanted = json!({ "selector": members, "podMetricsEndpoints": [endpoint] });
        ensure!(kept["spec"] == wanted, "{kept}");
        let ports = pod["spec"]["containers"][0]["ports"].as_array();
        let mut ports = ports.into_iter().flatten();
        ensure!(ports.any(|port| port["name"] == endpoint["port"]), "{pod}");
    }
    Ok(())
}

/// Sends each request and checks that it is allowed or forbidden as expected.
async fn may(
    kubernetes: &Kubernetes,
    token: &str,
    wanted: &[(&str, String, Option<Value>, bool)],
) -> Outcome {
    for (method, path, body, allowed) in wanted {
        let answer = kubernetes.ask(token, method, path, body.clone()).await?;
        let refused = answer.status == 403;
        ensure!(refused != *allowed, "{method} {path}: {answer:?}");
        ensure!(
            refused || answer.status < 300,
            "{method} {path}: {answer:?}"
        );
    }
    Ok(())
}

async fn member_may(kind: Kind, other: Kind) -> Outcome {
    let kubernetes = Kubernetes::shared().await?;
    let namespace = format!("may-{}", kind.plural());
    let token = kubernetes.member(&namespace, kind).await?;
    let labels = json!({ "application": "howdah", "cluster-name": "demo" });
    kubernetes.pod(&namespace, "demo-0", &labels, None).await?;
    let at = |rest: &str| format!("/api/v1/namespaces/{namespace}/{rest}");
    let (mine, others) = (kind.plural(), other.plural());
    let metadata = |name: &str| Some(json!({ "metadata": { "name": name, "labels": labels } }));
    let note = || Some(json!({ "metadata": { "annotations": { "leader": "demo-0" } } }));
    let headless = json!({
        "metadata": { "name": "demo-config" },
        "spec": { "clusterIP": "None", "ports": [{ "port": 5432 }] },
    });
    let selector = "labelSelector=application%3Dhowdah%2Ccluster-name%3Ddemo";
    let watch = "watch=1&timeoutSeconds=1";
    let anew = || metadata("anew");
    let wanted = [
        // The agent's loop and `ctl` need these requests.
        ("POST", at(mine), metadata("demo-x"), true),
        ("GET", at(&format!("{mine}?{selector}")), None, true),
        ("GET", at(&format!("{mine}?{selector}&{watch}")), None, true),
        ("GET", at(&format!("{mine}/demo-x")), None, true),
        ("PATCH", at(&format!("{mine}/demo-x")), note(), true),
        ("GET", at(&format!("pods?{selector}")), None, true),
        ("GET", at(&format!("pods?{selector}&{watch}")), None, true),
        ("GET", at("pods/demo-0"), None, true),
        ("PATCH", at("pods/demo-0"), note(), true),
        ("DELETE", at(&format!("{mine}?{selector}")), None, true),
        // A headless Service keeps the configuration's Endpoints from being deleted. ConfigMaps need none.
        (
            "POST",
            at("services"),
            Some(headless),
            kind == Kind::Endpoints,
        ),
        // Everything else is forbidden.
        (
            "PUT",
            at(&format!("{mine}/demo-x")),
            metadata("demo-x"),
            false,
        ),
        ("DELETE", at(&format!("{mine}/demo-x")), None, false),
        ("GET", at(others), None, false),
        ("POST", at(others), anew(), false),
        ("POST", at("pods"), anew(), false),
        ("PUT", at("pods/demo-0"), metadata("demo-0"), false),
        ("DELETE", at("pods/demo-0"), None, false),
        ("DELETE", at("pods"), None, false),
        ("POST", at("pods/demo-0/exec?command=id"), None, false),
        ("PATCH", at("pods/demo-0/status"), note(), false),
        ("GET", at("services"), None, false),
        ("PATCH", at("services/demo"), note(), false),
        ("GET", at("secrets"), None, false),
        (
            "POST",
            at(&format!("serviceaccounts/{ACCOUNT}/token")),
            Some(json!({})),
            false,
        ),
        ("GET", "/api/v1/pods".to_owned(), None, false),
        ("GET", format!("/api/v1/{mine}"), None, false),
        (
            "GET",
            format!("/api/v1/namespaces/default/{mine}"),
            None,
            false,
        ),
        (
            "GET",
            format!("/apis/apps/v1/namespaces/{namespace}/statefulsets/demo"),
            None,
            false,
        ),
    ];
    may(&kubernetes, &token, &wanted).await?;
    // The permissions come only from the role binding.
    may(&kubernetes, STRANGER, &[("GET", at(mine), None, false)]).await
}

async fn member_with_configmaps_may_do_what_it_must() -> Outcome {
    member_may(Kind::ConfigMaps, Kind::Endpoints).await
}

async fn member_with_endpoints_may_do_what_it_must() -> Outcome {
    member_may(Kind::Endpoints, Kind::ConfigMaps).await
}

/// Reading the API servers' addresses needs an extra role, because they are usually in another namespace than the members. The test server has only
/// the `v1beta1` version of EndpointSlices.
async fn only_the_extra_role_shows_the_servers() -> Outcome {
    let kubernetes = Kubernetes::shared().await?;
    // `bypass.yaml` expects the members in the namespace `default`.
    let token = kubernetes.member("default", Kind::ConfigMaps).await?;
    let slices = "/apis/discovery.k8s.io/v1beta1/namespaces/default/endpointslices";
    let slice = json!({
        "metadata": { "name": "kubernetes" },
        "addressType": "IPv4",
        "endpoints": [{ "addresses": ["10.9.8.7"] }],
        "ports": [{ "name": "https", "port": 6443 }],
    });
    let made = kubernetes.ask(ADMIN, "POST", slices, Some(slice)).await?;
    made.good()?;
    let path = format!("{slices}/kubernetes");
    let answer = kubernetes.ask(&token, "GET", &path, None).await?;
    ensure!(answer.status == 403, "{answer:?}");
    let bypass = manifests().join("bypass.yaml");
    let bypass = bypass.to_str().context("a path that is no text")?;
    kubernetes.kubectl(&["apply", "-f", bypass]).await?;
    // The server learns of new roles through a watch, so retry.
    let shown = crate::harness::eventually("the role", async || {
        let answer = kubernetes.ask(&token, "GET", &path, None).await.ok()?;
        (answer.status == 200).then_some(answer.body)
    })
    .await?;
    ensure!(
        shown["endpoints"][0]["addresses"] == json!(["10.9.8.7"]),
        "{shown}"
    );
    let answer = kubernetes.ask(&token, "GET", slices, None).await?;
    ensure!(answer.status == 403, "{answer:?}");
    Ok(())
}
