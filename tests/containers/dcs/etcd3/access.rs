//! Cases about passwords, permissions and certificates.

use std::time::Duration;

use anyhow::{Context, ensure};
use howdah_config::{DcsSection, Etcd as Settings, TlsFiles};
use howdah_member::dcs::{Dcs, Document, Expect, Freshness, Refusal, Write};
use howdah_stores::etcd3::connect;
use howdah_stores::{Backend as _, Store};
use tokio::time::Instant;

use super::{BASE, Outcome, RETRY, TTL, identity, open, secured_server, settings};
use crate::etcd_front::Front;
use crate::etcd_server::{newer, newest};
use crate::harness::{
    acquired, document, done, eventually, latest, name, rejects_certificate, reloaded,
};
use crate::server::Certificates;

pub(super) async fn token_of_a_restarted_server() -> Outcome {
    let etcd = secured_server(newer().await?).await?;
    let store: Store = open("a", &settings(&etcd, Some(("howdah", "secret"))));
    let lease = acquired(&store).await?;
    // A restart invalidates all tokens.
    etcd.kill(0);
    etcd.run(0)?;
    etcd.ready().await?;
    eventually("renewal", async || {
        matches!(store.renew(&lease).await, Write::Done(())).then_some(())
    })
    .await?;
    done(store.put(Document::Config, "{}", Expect::Anything).await)?;
    let mut admin = etcd.admin_as("root", "root").await?;
    admin
        .put("/service/demo/failover", "{\"member\":\"a\"}", None)
        .await?;
    eventually("the watch", async || {
        store.load(Freshness::Recent).await.ok()?.failover
    })
    .await?;
    Ok(())
}

pub(super) async fn wrong_password_is_an_error() -> Outcome {
    let etcd = secured_server(newer().await?).await?;
    let store = open("a", &settings(&etcd, Some(("howdah", "wrong"))));
    let error = store
        .load(Freshness::Latest)
        .await
        .err()
        .context("read without a login")?;
    ensure!(
        error.to_string().contains("authentication failed"),
        "{error}"
    );
    ensure!(error.to_string().contains(&etcd.address(0)), "{error}");
    ensure!(error.refuses, "it is not away");
    let put = store.put(Document::Config, "{}", Expect::Anything).await;
    ensure!(
        matches!(put, Write::Refused(Refusal::Rejected(_))),
        "{put:?}"
    );
    // A configuration reload supplies the right password.
    store.reconfigure(&DcsSection::Etcd3(reloaded("howdah", "secret")));
    done(store.put(Document::Config, "{}", Expect::Anything).await)?;
    Ok(())
}

/// A member whose login is refused backs off before it tries again.
pub(super) async fn refused_logins_are_rare() -> Outcome {
    let etcd = secured_server(newer().await?).await?;
    let settings = Settings {
        // Turn off node discovery, which would log in too.
        use_proxies: true,
        ..settings(&etcd, Some(("howdah", "wrong")))
    };
    let _watching = open("a", &settings);
    let more_than = async |known: u32| {
        let logins = async || etcd.calls("Authenticate").await.ok();
        eventually("a login", async || logins().await.filter(|it| *it > known)).await
    };
    let first = more_than(0).await?;
    let seen = Instant::now();
    more_than(first).await?;
    let pause = seen.elapsed();
    ensure!(pause >= Duration::from_secs(4), "{pause:?}");
    Ok(())
}

/// Since 3.4.38, 3.5.22 and 3.6.2, etcd sends no watch progress notifications while the store is idle. That must not restart the watch.
pub(super) async fn newest_release_is_left_in_peace() -> Outcome {
    let etcd = secured_server(newest().await?).await?;
    let _watching = open("a", &settings(&etcd, Some(("howdah", "secret"))));
    let more_than = async |known: u32| {
        let watches = async || etcd.calls("Watch").await.ok();
        eventually("a watch", async || watches().await.filter(|it| *it > known)).await
    };
    let first = more_than(0).await?;
    let next = tokio::time::timeout(RETRY * 4, more_than(first)).await;
    ensure!(next.is_err(), "{next:?} watches of an idle store");
    Ok(())
}

/// Some etcd releases let only `root` list the servers. A member must not repeat the request or log in again, because neither would help.
pub(super) async fn who_may_not_list_the_servers_goes_on_with_those_it_knows() -> Outcome {
    let etcd = secured_server(newest().await?).await?;
    let front = Front::start(etcd.admin_address(0)).await?;
    let settings = Settings {
        endpoints: vec![front.address.to_string()],
        https: false,
        tls: TlsFiles {
            cacert: None,
            cert: None,
            key: None,
        },
        ..settings(&etcd, Some(("howdah", "secret")))
    };
    let store: Store = open("a", &settings);
    let lease = acquired(&store).await?;
    let asked = async || Some(front.refused()).filter(|count| *count > 0);
    let asked = eventually("the question", asked).await?;
    let logins = etcd.calls("Authenticate").await?;
    // Wait for several retry intervals, so that a retry would show.
    let begun = Instant::now();
    while begun.elapsed() < RETRY * 4 {
        done(store.renew(&lease).await)?;
        done(store.put_member(&document(1)).await)?;
        ensure!(latest(&store).await?.is_led_by(&name("a")));
        tokio::time::sleep(TTL / 4).await;
    }
    let again = (front.refused(), etcd.calls("Authenticate").await?);
    ensure!(
        again == (asked, logins),
        "{again:?} after {asked}, {logins}"
    );
    Ok(())
}

pub(super) async fn forbidden_write_is_rejected() -> Outcome {
    let etcd = secured_server(newer().await?).await?;
    let settings = settings(&etcd, Some(("howdah", "secret")));
    let store = connect(&identity("a", "/elsewhere/demo"), &settings)?;
    let put = store.put(Document::Config, "{}", Expect::Anything).await;
    let Write::Refused(Refusal::Rejected(reason)) = &put else {
        anyhow::bail!("{put:?}");
    };
    ensure!(reason.contains("permission denied"), "{reason}");
    ensure!(store.load(Freshness::Latest).await.is_err());
    Ok(())
}

pub(super) async fn unknown_authority_is_an_error() -> Outcome {
    let etcd = secured_server(newer().await?).await?;
    let others = Certificates::make()?;
    let settings = Settings {
        tls: TlsFiles {
            cacert: Some(others.path("ca.pem")),
            ..settings(&etcd, Some(("howdah", "secret"))).tls
        },
        ..settings(&etcd, Some(("howdah", "secret")))
    };
    let store: Store = open("a", &settings);
    rejects_certificate(&store).await
}

/// An expired certificate counts as denied access, like a removed user, and not as an unreachable store.
pub(super) async fn expired_certificate_is_a_refusal() -> Outcome {
    let etcd = secured_server(newer().await?).await?;
    let settings = Settings {
        tls: TlsFiles {
            cert: etcd.certificate("expired.pem"),
            key: etcd.certificate("expired.key"),
            ..settings(&etcd, Some(("howdah", "secret"))).tls
        },
        ..settings(&etcd, Some(("howdah", "secret")))
    };
    let mut said = String::new();
    // Retry, because the server closes the connection right after its TLS alert, and the reset can arrive first.
    for _ in 0..20 {
        let read = open("a", &settings).load(Freshness::Latest).await;
        let error = read.err().context("read with an expired certificate")?;
        if error.refuses {
            return Ok(());
        }
        said = error.to_string();
    }
    anyhow::bail!("{said}")
}

pub(super) async fn no_cacert_means_no_verification() -> Outcome {
    let etcd = secured_server(newer().await?).await?;
    let settings = Settings {
        tls: TlsFiles {
            cacert: None,
            cert: etcd.certificate("client-both.pem"),
            key: None,
        },
        ..settings(&etcd, Some(("howdah", "secret")))
    };
    open("a", &settings).load(Freshness::Latest).await?;
    // The server rejects a connection without a client certificate.
    let settings = Settings {
        tls: TlsFiles {
            cert: None,
            ..settings.tls
        },
        ..settings
    };
    ensure!(open("a", &settings).load(Freshness::Latest).await.is_err());
    Ok(())
}

pub(super) async fn unreadable_certificate_is_a_setting_error() -> Outcome {
    let settings = Settings {
        endpoints: vec!["127.0.0.1".to_owned()],
        tls: TlsFiles {
            cacert: Some("/nonexistent/ca.pem".into()),
            ..TlsFiles::default()
        },
        ..Settings::default()
    };
    let error = connect(&identity("a", BASE), &settings)
        .err()
        .context("connected")?;
    ensure!(
        format!("{error:#}").contains("/nonexistent/ca.pem"),
        "{error:#}"
    );
    Ok(())
}
