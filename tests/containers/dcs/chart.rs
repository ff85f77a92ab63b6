//! Tests the Helm chart in `compose/kubernetes/chart`. The manifests next to it are generated from it; `HOWDAH_UPDATE=1` rewrites them.

use std::path::PathBuf;
use std::process::Stdio;

use anyhow::{Context, ensure};
use howdah_config::{Config, DcsSection, FakeEnvironment};
use serde_json::{Value, json};

use crate::harness::{Case, own};
use crate::kubernetes_server::{ADMIN, Kubernetes, manifests};
use crate::manifests::{environment, named, older, submitted};
use crate::server::script;

type Outcome = anyhow::Result<()>;

pub(crate) fn cases() -> Vec<Case> {
    own![
        chart_has_no_fault,
        manifests_are_what_the_chart_gives,
        backups_are_the_same_by_both_ways,
        server_takes_what_the_chart_gives,
        members_of_a_chart_read_their_settings,
        mistakes_in_values_are_named,
        values_that_f936d37_took_are_taken,
        pods_get_their_volumes_nodes_and_maps,
        https_is_used_by_probes_monitor_and_members,
        clients_reach_the_pooler,
        values_reach_the_member_as_they_were_written,
        roles_get_their_passwords_from_secrets,
        pods_and_services_fit_their_platform,
        a_cluster_secret_is_the_whole_configuration,
        upgrades_that_would_harm_a_running_cluster_are_refused,
    ]
}

fn chart() -> PathBuf {
    manifests().join("chart")
}

/// Runs `helm` and returns its output. The inner `Err` holds its messages if it fails.
async fn helm(arguments: &[&str]) -> anyhow::Result<Result<String, String>> {
    let program = script("helm.sh", &[]).await?.join("helm");
    let home = tempfile::tempdir()?;
    let output = tokio::process::Command::new(program)
        .args(arguments)
        // Ignore the user's own Helm settings and cluster.
        .env("HOME", home.path())
        .env("KUBECONFIG", "/dev/null")
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output()
        .await?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    Ok(match output.status.success() {
        true => Ok(text(&output.stdout)),
        false => Err(text(&output.stderr) + &text(&output.stdout)),
    })
}

/// Renders the chart as the release `name` with these values.
async fn rendered(name: &str, values: &[&str]) -> anyhow::Result<Result<String, String>> {
    let chart = chart();
    let chart = chart.to_str().context("a path that is no text")?;
    let mut arguments = vec!["template", name, chart];
    for value in values {
        arguments.extend(["--set", value]);
    }
    helm(&arguments).await
}

async fn good(name: &str, values: &[&str]) -> anyhow::Result<String> {
    let rendered = rendered(name, values).await?;
    rendered.map_err(|said| anyhow::anyhow!("{values:?}: {said}"))
}

/// Extracts the objects of one template from Helm's output, without the `# Source` comments.
fn of_template(rendered: &str, template: &str) -> String {
    let source = format!("# Source: howdah/templates/{template}\n");
    let documents = rendered
        .split("---\n")
        .filter_map(|it| it.strip_prefix(&source));
    let documents: Vec<&str> = documents.map(str::trim).collect();
    documents.join("\n---\n") + "\n"
}

async fn chart_has_no_fault() -> Outcome {
    let chart = chart();
    let chart = chart.to_str().context("a path that is no text")?;
    let said = helm(&["lint", "--strict", chart]).await?;
    ensure!(said.is_ok(), "{said:?}");
    let schema: Value =
        serde_json::from_slice(&std::fs::read(format!("{chart}/values.schema.json"))?)?;
    let helpers = std::fs::read_to_string(format!("{chart}/templates/_helpers.tpl"))?;
    let known = helpers
        .lines()
        .find(|line| line.starts_with("replicas "))
        .context("no known values")?;
    for key in schema["properties"]
        .as_object()
        .context("no properties")?
        .keys()
    {
        ensure!(
            known.split(' ').any(|it| it == key),
            "howdah.knownValues lacks {key}"
        );
    }
    Ok(())
}

async fn manifests_are_what_the_chart_gives() -> Outcome {
    let rendered = good("demo", &["monitor=true"]).await?;
    for (template, file) in [
        ("disruptionbudget.yaml", "base/disruptionbudget.yaml"),
        ("networkpolicy.yaml", "base/networkpolicy.yaml"),
        ("rolebinding.yaml", "base/rolebinding.yaml"),
        ("serviceaccount.yaml", "base/serviceaccount.yaml"),
        ("services.yaml", "base/services.yaml"),
        ("statefulset.yaml", "base/statefulset.yaml"),
        ("role.yaml", "configmaps/role.yaml"),
        ("service.yaml", "configmaps/service.yaml"),
        ("monitor.yaml", "monitor.yaml"),
    ] {
        let (wanted, path) = (of_template(&rendered, template), manifests().join(file));
        ensure!(wanted.len() > 1, "{template} gives nothing");
        if std::env::var_os("HOWDAH_UPDATE").is_some() {
            std::fs::write(&path, &wanted)?;
        }
        ensure!(
            std::fs::read_to_string(&path)? == wanted,
            "{file} is not what the chart gives; HOWDAH_UPDATE=1 writes it"
        );
    }
    Ok(())
}

/// Parses manifests into the objects that `kubectl` would submit.
async fn objects(kubernetes: &Kubernetes, text: &str) -> anyhow::Result<Vec<Value>> {
    submitted(kubernetes, older(text)?.path()).await
}

async fn backups_are_the_same_by_both_ways() -> Outcome {
    let kubernetes = Kubernetes::shared().await?;
    let overlay = manifests().join("backups");
    let overlay = overlay.to_str().context("a path that is no text")?;
    let built = kubernetes.kubectl(&["kustomize", overlay]).await?;
    let built = objects(&kubernetes, &built).await?;
    let values = [
        "backups.repository=s3://my-bucket/postgres",
        "variablesFrom={demo-backups}",
    ];
    let given = objects(&kubernetes, &good("demo", &values).await?).await?;
    ensure!(built.len() == given.len());
    for object in &given {
        let (kind, name) = (&object["kind"], &object["metadata"]["name"]);
        let kind = kind.as_str().context("no kind")?;
        let mut other = named(&built, kind, name.as_str().context("no name")?)?.clone();
        let mut object = object.clone();
        // The order does not matter for variables that do not refer to each other.
        for it in [&mut object, &mut other] {
            if let Some(Value::Array(variables)) =
                it.pointer_mut("/spec/template/spec/containers/0/env")
            {
                variables.sort_by_key(|variable| variable["name"].to_string());
            }
        }
        ensure!(object == other, "{object}\n{other}");
    }
    let set = named(&built, "StatefulSet", "demo")?;
    let mut variables = environment(&set["spec"]["template"], "10.1.2.3")?;
    // In a real pod, these variables come from the Secret.
    for name in ["ACCESS", "SECRET"] {
        variables.push((format!("PATRONI_BACKUP_S3_{name}_KEY"), "key".to_owned()));
    }
    let config = loaded(&variables)?;
    let backup = format!("{:?}", config.backup);
    ensure!(backup.contains("my-bucket"), "{backup}");
    Ok(())
}

fn loaded(variables: &[(String, String)]) -> anyhow::Result<Config> {
    let variables: Vec<(&str, &str)> = variables
        .iter()
        .map(|(name, value)| (name.as_str(), value.as_str()))
        .collect();
    let loaded = Config::load(None, &FakeEnvironment::new(&variables))
        .map_err(|faults| anyhow::anyhow!("{faults}"))?;
    ensure!(loaded.warnings.is_empty(), "{:?}", loaded.warnings);
    Ok(loaded.config)
}

const EXTRAS: &[&str] = &[
    "pooler=true",
    "sharedMemory=1Gi",
    "nodeSelector.databases=true",
    "tolerations[0].key=dedicated,tolerations[0].operator=Exists",
    "extraVolumes[0].name=tls,extraVolumes[0].secret.secretName=certificate",
    "extraVolumeMounts[0].name=tls,extraVolumeMounts[0].mountPath=/tls",
    "variables.PATRONI_POOLER_PARAMETERS.query_wait_timeout=45",
    "variables.PATRONI_RESTAPI_ALLOWLIST={10.0.0.0/8,192.168.0.0/16}",
];

/// Sets of values that change the rendered objects, each with the related values that it needs.
const VARIANTS: [&[&str]; 5] = [
    &[],
    EXTRAS,
    &["store=members", "replicas=5", "storage.class=fast"],
    &["store=other", "variables.PATRONI_ETCD3_HOSTS=etcd:2379"],
    &[
        "backups.repository=/backups",
        "backups.claim=shared",
        "imagePullSecrets={registry}",
        "secret=passwords",
        "variables.PATRONI_SYNCHRONOUS_MODE=off",
    ],
];

async fn server_takes_what_the_chart_gives() -> Outcome {
    let kubernetes = Kubernetes::shared().await?;
    kubernetes.namespace("charts").await?;
    for values in VARIANTS.into_iter().chain([&["clusterSecret=key"][..]]) {
        let file = older(&good("shop", values).await?)?;
        let file = file.path().to_str().context("a path that is no text")?;
        let apply = ["apply", "--dry-run=server", "-n", "charts", "-f", file];
        let said = kubernetes.kubectl(&apply).await?;
        let taken = said
            .lines()
            .filter(|line| line.ends_with("(server dry run)"));
        ensure!(taken.count() >= 6, "{values:?}: {said}");
        // Every name must come from the release, so that two clusters can share a namespace.
        ensure!(!good("shop", values).await?.contains("demo"), "{values:?}");
    }
    Ok(())
}

async fn members_of_a_chart_read_their_settings() -> Outcome {
    let kubernetes = Kubernetes::shared().await?;
    for values in VARIANTS {
        let objects = objects(&kubernetes, &good("demo", values).await?).await?;
        let set = named(&objects, "StatefulSet", "demo")?;
        let variables = environment(&set["spec"]["template"], "10.1.2.3")?;
        let mut names: Vec<&String> = variables.iter().map(|(name, _)| name).collect();
        names.sort();
        names.dedup();
        ensure!(names.len() == variables.len(), "twice in {variables:?}");
        let config = loaded(&variables)?;
        let mode = config.bootstrap.from_environment.get("synchronous_mode");
        let wanted = match values.iter().any(|it| it.contains("SYNCHRONOUS_MODE")) {
            true => json!(false),
            false => json!("quorum"),
        };
        ensure!(mode == Some(&wanted), "{mode:?}");
        let joined = values.join(" ");
        match &config.dcs {
            DcsSection::Kubernetes(_) => ensure!(!joined.contains("store=")),
            DcsSection::Raft(raft) => {
                ensure!(joined.contains("store=members"));
                let me = raft.self_addr.as_deref();
                ensure!(me == Some("demo-0.demo-members:2222"), "{raft:?}");
                ensure!(raft.bind_addr == "10.1.2.3:2222", "{raft:?}");
                ensure!(raft.partner_addrs.len() == 4, "{raft:?}");
            }
            other => ensure!(joined.contains("store=other"), "{other:?}"),
        }
    }
    Ok(())
}

async fn mistakes_in_values_are_named() -> Outcome {
    for (value, named) in [
        ("store=etcd", "it can be kubernetes, members or other"),
        (
            "variables.PATRONI_SCOPE=shop",
            "PATRONI_SCOPE is the chart's",
        ),
        (
            "pooler=true,variables.PATRONI_POOLER_LISTEN=*:7",
            "PATRONI_POOLER_LISTEN is the chart's",
        ),
        ("clusterSecret=key,store=other", "uses the embedded store"),
        ("clusterSecret=key,secret=passwords", "are both set"),
        (
            "clusterSecret=key,variables.PATRONI_MEMBERS=a",
            "PATRONI_MEMBERS is the chart's",
        ),
        ("replica=5", "replica"),
        ("Replicas=5", "write replicas"),
        ("storgae.size=1Ti", "write storage"),
        ("replicas=three", "replicas"),
        ("storage.sise=1Ti", "sise"),
        ("storage.size=100GB", "100GB"),
        ("backups.repo=/backups", "repo"),
        ("resources.limits.memroy=1Gi", "memroy"),
        ("tolerations[0].efect=NoSchedule", "efect"),
        (
            "extraVolumes[0].name=a,extraVolumes[0].secrets.secretName=b",
            "secrets",
        ),
        ("extraVolumeMounts[0].name=a", "mountPath"),
    ] {
        let said = rendered("demo", &[value]).await?;
        ensure!(
            said.as_ref().is_err_and(|said| said.contains(named)),
            "{value}: {said:?}"
        );
    }
    Ok(())
}

async fn values_that_f936d37_took_are_taken() -> Outcome {
    let chart = chart();
    let chart = chart.to_str().context("a path that is no text")?;
    let with = async |values: &str, more: &[&str]| {
        let file = tempfile::NamedTempFile::new()?;
        std::fs::write(&file, values)?;
        let file = file.path().to_str().context("a path that is no text")?;
        let said = helm(&[&["template", "demo", chart, "-f", file], more].concat()).await?;
        said.map_err(|said| anyhow::anyhow!("{values}: {said}"))
    };
    let resources = "resources: {requests: {memory: 2Gi}, limits: {memory: 2Gi}}";
    for (values, plain) in [
        (
            "variablesFrom:\nimagePullSecrets:\nsecret:\nstorage: {class: }\nbackups: {claim: }",
            "{}",
        ),
        ("variablesFrom: ''\nimagePullSecrets: {}\nmonitor:", "{}"),
        (
            "environment: production\ncluster: east\nstorage: {tier: gold}\nbackups: {enabled: true}",
            "{}",
        ),
        (
            "x-size: &size {memory: 2Gi}\nresources: {requests: *size, limits: *size}",
            resources,
        ),
        (
            "monitor: 'true'\nreplicas: '5'",
            "monitor: true\nreplicas: 5",
        ),
    ] {
        ensure!(
            with(values, &[]).await? == with(plain, &[]).await?,
            "{values}"
        );
    }
    ensure!(with("replica: 5", &["--is-upgrade"]).await? == with("{}", &[]).await?);
    Ok(())
}

async fn objects_of(values: &[&str]) -> anyhow::Result<Vec<Value>> {
    let kubernetes = Kubernetes::shared().await?;
    objects(&kubernetes, &good("demo", values).await?).await
}

fn pod(objects: &[Value]) -> anyhow::Result<&Value> {
    Ok(&named(objects, "StatefulSet", "demo")?["spec"]["template"])
}

fn has(list: &Value, item: &Value) -> bool {
    list.as_array().is_some_and(|list| list.contains(item))
}

async fn pods_get_their_volumes_nodes_and_maps() -> Outcome {
    let objects = objects_of(EXTRAS).await?;
    let pod = pod(&objects)?;
    let spec = &pod["spec"];
    ensure!(
        spec["nodeSelector"] == json!({"databases": "true"}),
        "{spec}"
    );
    ensure!(
        spec["tolerations"] == json!([{"key": "dedicated", "operator": "Exists"}]),
        "{spec}"
    );
    for volume in [
        json!({"name": "tls", "secret": {"secretName": "certificate"}}),
        json!({"name": "shared-memory", "emptyDir": {"medium": "Memory", "sizeLimit": "1Gi"}}),
    ] {
        ensure!(has(&spec["volumes"], &volume), "{spec}");
    }
    let mount = json!({"name": "tls", "mountPath": "/tls"});
    ensure!(
        has(&spec["containers"][0]["volumeMounts"], &mount),
        "{spec}"
    );
    let config = loaded(&environment(pod, "10.1.2.3")?)?;
    let timeout = config.pooler.parameters.get("query_wait_timeout");
    ensure!(timeout.is_some_and(|it| it == "45"), "{:?}", config.pooler);
    ensure!(config.restapi.allowlist.len() == 2, "{:?}", config.restapi);
    Ok(())
}

async fn https_is_used_by_probes_monitor_and_members() -> Outcome {
    let objects = objects_of(&["https=true"]).await?;
    let pod = pod(&objects)?;
    for probe in ["livenessProbe", "readinessProbe"] {
        let request = &pod["spec"]["containers"][0][probe]["httpGet"];
        ensure!(request["scheme"] == "HTTPS", "{request}");
    }
    let api = format!("{:?}", loaded(&environment(pod, "10.1.2.3")?)?.restapi);
    ensure!(api.contains("demo-0.demo-members.there.svc"), "{api}");
    let values = ["https=true", "monitor=true", "monitorTLS.serverName=db"];
    let monitor = of_template(&good("demo", &values).await?, "monitor.yaml");
    ensure!(
        monitor.contains(r#"scheme: https, tlsConfig: {"serverName":"db"}"#),
        "{monitor}"
    );
    Ok(())
}

/// Checks that the Service leads to this port of the members, and that the NetworkPolicy lets any client in.
fn is_served(objects: &[Value], service: &str, port: u16) -> Outcome {
    let (service, pod) = (&named(objects, "Service", service)?["spec"], pod(objects)?);
    ensure!(
        service["selector"] == pod["metadata"]["labels"],
        "{service}"
    );
    let target = json!({"name": service["ports"][0]["targetPort"], "containerPort": port});
    ensure!(
        has(&pod["spec"]["containers"][0]["ports"], &target),
        "{target}"
    );
    let open = &named(objects, "NetworkPolicy", "demo")?["spec"]["ingress"][0];
    let port = json!({"protocol": "TCP", "port": port});
    ensure!(
        open["from"].is_null() && has(&open["ports"], &port),
        "{open}"
    );
    Ok(())
}

async fn clients_reach_the_pooler() -> Outcome {
    let objects = objects_of(&["pooler=true"]).await?;
    is_served(&objects, "demo-pooler", 6432)?;
    let listen = loaded(&environment(pod(&objects)?, "10.1.2.3")?)?
        .pooler
        .listen;
    ensure!(
        listen.as_ref().and_then(|it| it.port) == Some(6432),
        "{listen:?}"
    );
    Ok(())
}

async fn a_cluster_secret_is_the_whole_configuration() -> Outcome {
    let objects = objects_of(&["clusterSecret=key"]).await?;
    let pod = pod(&objects)?;
    let members = [0, 1, 2].map(|n| format!("demo-{n}.demo-members.there.svc"));
    let wanted = [
        ("PATRONI_SCOPE", "demo"),
        ("PATRONI_NAME", "demo-0"),
        ("PATRONI_MEMBERS", &members.join(",")),
        ("PATRONI_SECRET_FILE", "/etc/cluster-secret/secret"),
    ]
    .map(|(name, value)| (name.to_owned(), value.to_owned()));
    let variables = environment(pod, "10.1.2.3")?;
    ensure!(
        wanted.iter().all(|it| variables.contains(it)),
        "{variables:?}"
    );
    let is_derived = |name: &str| name.ends_with("PASSWORD") || name.ends_with("CONNECT_ADDRESS");
    ensure!(
        !variables.iter().any(|(name, _)| is_derived(name)),
        "{variables:?}"
    );
    let names = variables
        .iter()
        .find(|(name, _)| name == "PATRONI_TLS_NAMES");
    let names = &names.context("no names for the certificates")?.1;
    for service in ["demo", "demo-replica.there", "demo-pooler.there.svc"] {
        ensure!(names.split(',').any(|name| name == service), "{names}");
    }

    let spec = &pod["spec"];
    let mount =
        json!({"name": "cluster-secret", "mountPath": "/etc/cluster-secret", "readOnly": true});
    ensure!(
        has(&spec["containers"][0]["volumeMounts"], &mount),
        "{spec}"
    );
    let source = json!({"secretName": "key", "defaultMode": 0o440, "items": [{"key": "secret", "path": "secret"}]});
    ensure!(
        has(
            &spec["volumes"],
            &json!({"name": "cluster-secret", "secret": source})
        ),
        "{spec}"
    );
    ensure!(spec["automountServiceAccountToken"] == false, "{spec}");
    ensure!(objects.iter().all(|it| it["kind"] != "Role"));

    for (service, port) in [
        ("demo", 5000),
        ("demo-replica", 5001),
        ("demo-pooler", 6432),
    ] {
        is_served(&objects, service, port)?;
    }
    let private = &named(&objects, "NetworkPolicy", "demo")?["spec"]["ingress"][2];
    ensure!(
        has(&private["ports"], &json!({"protocol": "TCP", "port": 2222})),
        "{private}"
    );
    Ok(())
}

async fn upgrades_that_would_harm_a_running_cluster_are_refused() -> Outcome {
    let kubernetes = Kubernetes::shared().await?;
    kubernetes.namespace("modes").await?;
    // The tests' server is older than the chart allows, so this copy has no version limit and only the StatefulSet.
    let copy = tempfile::tempdir()?;
    std::fs::create_dir(copy.path().join("templates"))?;
    for file in [
        "values.yaml",
        "templates/_helpers.tpl",
        "templates/_upgrade.tpl",
        "templates/statefulset.yaml",
    ] {
        std::fs::copy(chart().join(file), copy.path().join(file))?;
    }
    std::fs::write(
        copy.path().join("Chart.yaml"),
        "apiVersion: v2\nname: howdah\nversion: 0.1.0\n",
    )?;
    let copy = copy.path().to_str().context("a path that is no text")?;
    let server = format!("--kube-apiserver={}", kubernetes.url(0));
    let token = format!("--kube-token={ADMIN}");
    let authority = format!(
        "--kube-ca-file={}",
        kubernetes.certificate("ca.pem").display()
    );
    let upgrade = async |name: &str, value: &str| {
        let access = ["--namespace=modes", &server, &token, &authority];
        helm(
            &[
                &["upgrade", "--install", name, copy, "--set", value],
                &access[..],
            ]
            .concat(),
        )
        .await
    };
    for (name, first, other) in [
        ("with", "clusterSecret=key", "clusterSecret="),
        ("without", "clusterSecret=", "clusterSecret=key"),
    ] {
        for _ in ["install", "upgrade"] {
            let said = upgrade(name, first).await?;
            ensure!(said.is_ok(), "{said:?}");
        }
        let said = upgrade(name, other).await?;
        let reason = format!("was installed {name} clusterSecret");
        ensure!(
            said.as_ref().is_err_and(|said| said.contains(&reason)),
            "{said:?}"
        );
    }
    for (values, refusal) in [
        ("store=members,replicas=1", None),
        ("store=members,replicas=5", None),
        ("replicas=5", Some("runs with store=members")),
        ("store=members,replicas=3", None),
        (
            "store=members,replicas=1",
            Some("voters remove shape-2.shape-members:2222"),
        ),
        (
            "store=members,resourceName=other",
            Some("set resourceName=shape"),
        ),
        ("store=members,replicas=0", None),
        ("store=members,replicas=1", Some("from 3 to 1")),
        ("store=kubernetes,replicas=3", None),
        ("store=kubernetes,replicas=1", None),
    ] {
        let said = upgrade("shape", values).await?;
        ensure!(
            refusal.map_or(said.is_ok(), |words| said
                .as_ref()
                .is_err_and(|it| it.contains(words))),
            "{values}: {said:?}"
        );
    }
    Ok(())
}

async fn values_reach_the_member_as_they_were_written() -> Outcome {
    let file = older(
        "variables: {PATRONI_MAXIMUM_LAG_ON_FAILOVER: 33554432, PATRONI_DISK_TIMEOUT: off, PATRONI_BACKUP_SCHEDULE: off, PATRONI_TTL: }",
    )?;
    let [chart, file_name] = [chart(), file.path().to_owned()].map(|it| it.display().to_string());
    let text = helm(&[
        "template",
        "demo",
        &chart,
        "-f",
        &file_name,
        "--set",
        "clusterSecret=key,backups.repository=/backups",
    ])
    .await?;
    let objects = objects(
        &*Kubernetes::shared().await?,
        &text.map_err(anyhow::Error::msg)?,
    )
    .await?;
    let environment = FakeEnvironment {
        variables: environment(pod(&objects)?, "10.1.2.3")?
            .into_iter()
            .collect(),
        files: [(
            "/etc/cluster-secret/secret".into(),
            howdah_config::cluster_secret::ClusterSecret::generate(),
        )]
        .into(),
        host: None,
    };
    let config = Config::load(None, &environment)?.config;
    let given = Value::from(config.bootstrap.from_environment);
    ensure!(
        given == json!({"maximum_lag_on_failover": 33_554_432, "disk_timeout": 0}),
        "{given}"
    );
    ensure!(config.backup.is_some_and(|it| it.schedule.is_none()));
    ensure!(config.bootstrap.dcs["postgresql"]["parameters"]["max_slot_wal_keep_size"] == "1280MB");
    Ok(())
}

async fn roles_get_their_passwords_from_secrets() -> Outcome {
    let values = [
        "roles.shop.passwordSecret.name=words,roles.shop.passwordSecret.key=shop,roles.reports.connection_limit=10",
        "databases.shop.owner=shop,databases.shop.extensions={pg_trgm}",
    ];
    let objects = objects_of(&values).await?;
    let pod = pod(&objects)?;
    let mount =
        json!({"name": "role-passwords", "mountPath": "/etc/role-passwords", "readOnly": true});
    ensure!(has(&pod["spec"]["containers"][0]["volumeMounts"], &mount));
    let source = json!({"secret": {"name": "words", "optional": true, "items": [{"key": "shop", "path": "words/shop"}]}});
    let mut volumes = pod["spec"]["volumes"]
        .as_array()
        .context("no volumes")?
        .iter();
    ensure!(volumes.any(|it| has(&it["projected"]["sources"], &source)));

    let declared = loaded(&environment(pod, "10.1.2.3")?)?.bootstrap.declared;
    ensure!(declared.roles.entries["reports"].connection_limit == Some(10));
    ensure!(declared.databases.entries["shop"].extensions == ["pg_trgm"]);
    // Only a pod has the file.
    let faults = format!("{:?}", declared.faults);
    ensure!(
        faults.contains("cannot read /etc/role-passwords/words/shop"),
        "{faults}"
    );
    for (twice, told) in [
        ("roles.shop.password=x", "another password"),
        ("variables.PATRONI_DATABASES=x", "also given"),
    ] {
        let refused = rendered("demo", &[values[0], values[1], twice]).await?;
        ensure!(
            refused.as_ref().is_err_and(|it| it.contains(told)),
            "{refused:?}"
        );
    }
    Ok(())
}

async fn pods_and_services_fit_their_platform() -> Outcome {
    let values = [
        "resourceName=demo,assignedUser=true,priorityClassName=high,podLabels.tier=1,podAnnotations.scrape=true",
        "serviceAccountName=own,serviceType=NodePort,affinity.nodeAffinity.preferredDuringSchedulingIgnoredDuringExecution[0].weight=7",
        "affinity.nodeAffinity.preferredDuringSchedulingIgnoredDuringExecution[0].preference.matchExpressions[0].key=fast",
        "affinity.nodeAffinity.preferredDuringSchedulingIgnoredDuringExecution[0].preference.matchExpressions[0].operator=Exists",
        "topologySpreadConstraints[0].topologyKey=rack,topologySpreadConstraints[0].maxSkew=1",
        "topologySpreadConstraints[0].whenUnsatisfiable=ScheduleAnyway",
    ];
    let objects = objects(
        &*Kubernetes::shared().await?,
        &good("release", &values).await?,
    )
    .await?;
    let pod = pod(&objects)?;
    for (pointer, wanted) in [
        ("/metadata/labels/tier", Some(json!("1"))),
        ("/metadata/annotations/scrape", Some(json!("true"))),
        ("/spec/securityContext/runAsUser", None),
        ("/spec/securityContext/fsGroup", None),
        ("/spec/priorityClassName", Some(json!("high"))),
        ("/spec/serviceAccountName", Some(json!("own"))),
        (
            "/spec/topologySpreadConstraints/0/labelSelector/matchLabels/cluster-name",
            Some(json!("demo")),
        ),
        (
            "/spec/affinity/nodeAffinity/preferredDuringSchedulingIgnoredDuringExecution/0/weight",
            Some(json!(7)),
        ),
        (
            "/spec/affinity/podAntiAffinity/preferredDuringSchedulingIgnoredDuringExecution/0/weight",
            Some(json!(1)),
        ),
    ] {
        ensure!(
            pod.pointer(pointer) == wanted.as_ref(),
            "{pointer} of {pod}"
        );
    }
    ensure!(named(&objects, "RoleBinding", "demo")?["subjects"][0]["name"] == "own");
    ensure!(named(&objects, "Service", "demo")?["spec"]["type"] == "NodePort");
    ensure!(
        good("demo", &["monitor=true,monitorLabels.release=stack"])
            .await?
            .contains(r#""release": "stack""#)
    );
    Ok(())
}
