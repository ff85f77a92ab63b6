//! Cases about permissions, tokens and certificates.

use std::time::Duration;

use anyhow::{Context, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use howdah_config::FakeEnvironment;
use howdah_member::dcs::{Document, Expect, Freshness, Refusal, Write};
use howdah_stores::Store;
use howdah_stores::kubernetes::access::Access;
use serde_json::json;

use super::{InNamespace, Outcome, RETRY, TTL, access, alone, connect, identity, settings};
use crate::harness::{acquired, document, done, eventually, latest, name, rejects_certificate};
use crate::kubernetes_front::Front;
use crate::kubernetes_server::{ACCOUNT, ADMIN, Kind, Kubernetes, STRANGER};
use crate::server::Certificates;

pub(super) async fn forbidden_write_is_rejected() -> Outcome {
    let here = alone("stranger", Kind::ConfigMaps).await?;
    let access = access(&here.kubernetes, &here.kubernetes.url(0), STRANGER)?;
    let store: Store = connect(
        &identity("a"),
        &settings(access, Kind::ConfigMaps, "stranger"),
    )?;
    let error = store.load(Freshness::Latest).await.unwrap_err().to_string();
    ensure!(error.contains("403") && error.contains("Role"), "{error}");
    match store.put(Document::Config, "{}", Expect::Anything).await {
        Write::Refused(Refusal::Rejected(reason)) => {
            ensure!(reason.contains("demo-config"), "{reason}");
        }
        other => anyhow::bail!("{other:?}"),
    }
    match store.acquire().await {
        Write::Refused(Refusal::Rejected(_)) => Ok(()),
        other => anyhow::bail!("{other:?}"),
    }
}

pub(super) async fn unknown_authority_is_an_error() -> Outcome {
    let here = alone("authority", Kind::ConfigMaps).await?;
    let others = Certificates::make()?;
    let authority = others.path("ca.pem");
    let access = Access::with_token_file(&here.kubernetes.url(0), &authority, &authority)?;
    let store: Store = connect(
        &identity("a"),
        &settings(access.with_token(ADMIN), Kind::ConfigMaps, "authority"),
    )?;
    rejects_certificate(&store).await
}

/// Kubernetes reports a missing namespace like a missing object. That must not be mistaken for a lost race.
pub(super) async fn a_missing_namespace_is_named() -> Outcome {
    let kubernetes = Kubernetes::shared().await?;
    let access = access(&kubernetes, &kubernetes.url(0), ADMIN)?;
    let settings = settings(access, Kind::ConfigMaps, "nowhere");
    let store: Store = connect(&identity("a"), &settings)?;
    let rejected = |reason: &Refusal| matches!(reason, Refusal::Rejected(it) if it.contains("namespace nowhere"));
    for expect in [Expect::Anything, Expect::Absent] {
        let put = store.put(Document::Initialize, "", expect).await;
        ensure!(
            matches!(&put, Write::Refused(reason) if rejected(reason)),
            "{put:?}"
        );
    }
    let acquire = store.acquire().await;
    ensure!(
        matches!(&acquire, Write::Refused(reason) if rejected(reason)),
        "{acquire:?}"
    );
    Ok(())
}

/// Binds the manifests' Role to a user in this namespace.
async fn allow(here: &InNamespace, user: &str) -> Outcome {
    let group = "rbac.authorization.k8s.io";
    let binding = json!({
        "metadata": { "name": format!("user-{user}") },
        "subjects": [{ "kind": "User", "name": user, "apiGroup": group }],
        "roleRef": { "kind": "Role", "name": ACCOUNT, "apiGroup": group },
    });
    let path = format!(
        "/apis/{group}/v1/namespaces/{}/rolebindings",
        here.namespace
    );
    let made = here.kubernetes.ask(ADMIN, "POST", &path, Some(binding));
    made.await?.good()?;
    Ok(())
}

/// A member without permission to watch backs off between attempts, and starts watching once it has the permission.
pub(super) async fn missing_rights_are_asked_for_rarely() -> Outcome {
    let here = alone("unwatched", Kind::ConfigMaps).await?;
    let front = Front::start(&here.kubernetes).await?;
    let access = access(&here.kubernetes, &front.url(), STRANGER)?;
    let settings = settings(access, Kind::ConfigMaps, "unwatched");
    let store: Store = connect(&identity("a"), &settings)?;
    let asked = format!("GET {}", here.path("configmaps", "").trim_end_matches('/'));
    let seen = eventually("the third time", async || {
        Some(front.seen(&asked)).filter(|seen| seen.len() >= 3)
    })
    .await?;
    let pauses: Vec<Duration> = seen.windows(2).map(|it| it[1].at - it[0].at).collect();
    ensure!(
        pauses.iter().all(|pause| *pause >= Duration::from_secs(4)),
        "{pauses:?}"
    );
    allow(&here, "stranger").await?;
    let mut changes = store.changes();
    here.annotate("demo-config", json!({ "config": "{}" }), None)
        .await?;
    tokio::time::timeout(Duration::from_secs(20), changes.changed())
        .await
        .context("the watch does not begin with the rights")??;
    Ok(())
}

/// Connects as a user outside Kubernetes would. The kubeconfig refers to a certificate file next to it and embeds the key.
pub(super) async fn a_kubeconfig_with_a_client_certificate() -> Outcome {
    let here = alone("certificate", Kind::ConfigMaps).await?;
    let file = |name: &str| here.kubernetes.certificate(name);
    let config = json!({
        "current-context": "demo",
        "contexts": [{ "name": "demo", "context": { "cluster": "demo", "user": "me" } }],
        "clusters": [{ "name": "demo", "cluster": {
            "server": here.kubernetes.url(0), "certificate-authority": "ca.pem",
        } }],
        "users": [{ "name": "me", "user": {
            "client-certificate": "client.pem",
            "client-key-data": BASE64.encode(std::fs::read(file("client.key"))?),
        } }],
    });
    let path = file("kubeconfig");
    let mut environment =
        FakeEnvironment::new(&[("KUBECONFIG", path.to_str().context("no text")?)]);
    environment.files.insert(path, config.to_string());
    let access = Access::find(&environment, None, "")?;
    here.pod("a", None).await?;
    let store: Store = connect(
        &identity("a"),
        &settings(access, Kind::ConfigMaps, "certificate"),
    )?;
    let error = latest(&store).await.err().context("read without a right")?;
    ensure!(format!("{error:#}").contains("\"howdah\""), "{error:#}");
    allow(&here, "howdah").await?;
    eventually("the right", async || latest(&store).await.ok()).await?;
    let lease = acquired(&store).await?;
    done(store.put_member(&document(1)).await)?;
    done(store.release(lease).await)
}

/// Kubernetes replaces a pod's token file before the token expires.
/// When the old token is rejected, the leader must reread the file within the same call, so that the call succeeds.
pub(super) async fn a_leader_outlives_its_token() -> Outcome {
    let here = alone("token", Kind::ConfigMaps).await?;
    let secrets = here.path("secrets", "");
    let secrets = secrets.trim_end_matches('/');
    let ask = async |method: &str, path: &str, body| {
        let answer = here.kubernetes.ask(ADMIN, method, path, body).await;
        answer?.good()
    };
    let mut tokens = Vec::new();
    for name in ["first", "second"] {
        let secret = json!({ "metadata": { "name": name } });
        ask("POST", secrets, Some(secret)).await?;
        let bound = json!({ "kind": "Secret", "apiVersion": "v1", "name": name });
        tokens.push(here.kubernetes.token("token", Some(bound)).await?);
    }
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("token");
    std::fs::write(&file, format!("{}\n", tokens[0]))?;
    let authority = here.kubernetes.certificate("ca.pem");
    let access = Access::with_token_file(&here.kubernetes.url(0), &file, &authority)?;
    here.pod("a", None).await?;
    let store: Store = connect(&identity("a"), &settings(access, Kind::ConfigMaps, "token"))?;
    store.set_timings(TTL * 10, RETRY);
    let lease = acquired(&store).await?;
    std::fs::write(&file, format!("{}\n", tokens[1]))?;
    ask("DELETE", &format!("{secrets}/first"), None).await?;
    // The server keeps accepting a revoked token from its cache for a few seconds.
    let path = here.path("configmaps", "demo-leader");
    eventually("the end of the first token", async || {
        let answer = here.kubernetes.ask(&tokens[0], "GET", &path, None).await;
        (answer.ok()?.status == 401).then_some(())
    })
    .await?;
    done(store.renew(&lease).await)?;
    done(store.put_member(&document(1)).await)?;
    ensure!(latest(&store).await?.is_led_by(&name("a")));
    let mut changes = store.changes();
    changes.borrow_and_update();
    here.annotate("demo-failover", json!({ "member": "b" }), None)
        .await?;
    tokio::time::timeout(Duration::from_secs(20), changes.changed())
        .await
        .context("the watch has ended with the token")??;
    Ok(())
}
