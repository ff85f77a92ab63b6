//! `howdah raft-controller`: a node of the embedded store without PostgreSQL, so that two members and a witness have a majority.

use std::path::Path;

use howdah_config::{Config, Environment};

/// Runs the witness until SIGTERM or SIGINT. SIGHUP reloads the log settings.
///
/// # Errors
/// Fails with [`howdah_config::Faults`] if the configuration is invalid, and with another error if the node cannot start.
#[cfg(feature = "raft")]
pub fn main(path: Option<&Path>, environment: &dyn Environment) -> anyhow::Result<()> {
    use howdah_config::{DcsSection, Fault, Faults, Purpose};
    use howdah_stores::raft;
    use tokio::signal::unix::{SignalKind, signal};

    let mut loaded = Config::load_for(Purpose::Client, path, environment)?;
    let DcsSection::Raft(section) = &loaded.config.dcs else {
        anyhow::bail!(
            "raft-controller needs a raft section (PATRONI_RAFT_SELF_ADDR, PATRONI_RAFT_PARTNER_ADDRS); {} is configured",
            loaded.config.dcs.name()
        );
    };
    let Some(address) = &section.self_addr else {
        return Err(Faults(vec![Fault::new(
            "PATRONI_RAFT_SELF_ADDR",
            "is required: the address of this voter as the others reach it",
        )])
        .into());
    };
    if section.partner_addrs.is_empty() {
        return Err(Faults(vec![Fault::new(
            "PATRONI_RAFT_PARTNER_ADDRS",
            "is required: the addresses of the members that this voter votes with",
        )])
        .into());
    }
    let _log = howdah_support::telemetry::install(
        &howdah_support::telemetry::LogSettings::from_config(&loaded.config.log),
    )?;
    for warning in &loaded.warnings {
        tracing::warn!("{warning}");
    }
    let settings = raft::NodeSettings::from_section(section, address, "");
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let result = runtime.block_on(async {
        let (mut terminate, mut interrupt, mut hangup) = (
            signal(SignalKind::terminate())?,
            signal(SignalKind::interrupt())?,
            signal(SignalKind::hangup())?,
        );
        let shutdown = async move {
            loop {
                tokio::select! {
                    _ = terminate.recv() => return,
                    _ = interrupt.recv() => return,
                    _ = hangup.recv() => reload(&mut loaded),
                }
            }
        };
        raft::witness(settings, shutdown).await
    });
    runtime.shutdown_background();
    result
}

#[cfg(feature = "raft")]
fn reload(loaded: &mut howdah_config::Loaded) {
    match loaded.reload() {
        Ok(new) => *loaded = new,
        Err(faults) => {
            tracing::error!("the configuration is not reloaded: {faults}");
            return;
        }
    }
    let log = howdah_support::telemetry::LogSettings::from_config(&loaded.config.log);
    match howdah_support::telemetry::apply(&log) {
        Ok(()) => tracing::info!("the log settings were reloaded; other settings need a restart"),
        Err(error) => tracing::error!("the log settings are unchanged: {error:#}"),
    }
}

/// `howdah healthcheck` for a witness, which has no REST API: checks that it answers at its listening address.
///
/// # Errors
/// Returns a message for the user if no witness is configured or it does not answer.
#[cfg(feature = "raft")]
pub fn check(config: &Config) -> Result<(), String> {
    use howdah_config::DcsSection;
    use howdah_stores::raft;

    use crate::commands::healthcheck;

    let DcsSection::Raft(section) = &config.dcs else {
        return Err("no witness either".to_owned());
    };
    let listen = &section.bind_addr;
    let (host, port) = healthcheck::local_address(listen)
        .ok_or_else(|| format!("{listen:?} is not host:port (raft.bind_addr)"))?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| error.to_string())?;
    let greeting = raft::check_witness((&host, port), section.password.as_ref());
    let answer = runtime
        .block_on(async { tokio::time::timeout(healthcheck::IO_TIMEOUT, greeting).await })
        .map_err(|_| "no answer in time".to_owned())
        .and_then(|answer| answer.map_err(|error| error.to_string()));
    answer.map_err(|error| format!("witness on {host}:{port}: {error}"))
}

/// This build has no embedded store.
///
/// # Errors
/// Always.
#[cfg(not(feature = "raft"))]
pub fn check(_config: &Config) -> Result<(), String> {
    Err("no witness either".to_owned())
}

/// This build has no embedded store.
///
/// # Errors
/// Always.
#[cfg(not(feature = "raft"))]
pub fn main(_path: Option<&Path>, _environment: &dyn Environment) -> anyhow::Result<()> {
    anyhow::bail!("this build has no embedded store (feature `raft`)")
}

#[cfg(all(test, feature = "raft"))]
mod tests {
    use howdah_config::{FakeEnvironment, Faults};

    use super::*;

    #[test]
    fn a_voter_needs_others() {
        let environment = FakeEnvironment::new(&[("PATRONI_RAFT_SELF_ADDR", "127.0.0.1:1")]);
        let error = main(None, &environment).unwrap_err();
        let faults = error.downcast_ref::<Faults>().unwrap();
        assert_eq!(faults.0[0].name, "PATRONI_RAFT_PARTNER_ADDRS");
        let environment = FakeEnvironment::new(&[("PATRONI_RAFT_PARTNER_ADDRS", "10.0.0.9:1")]);
        let error = main(None, &environment).unwrap_err();
        let faults = error.downcast_ref::<Faults>().unwrap();
        assert_eq!(faults.0[0].name, "PATRONI_RAFT_SELF_ADDR");
    }

    #[test]
    fn a_witness_is_well_when_it_answers() {
        use howdah_config::{DcsSection, Purpose};
        use howdah_stores::raft;

        let dir = tempfile::tempdir().unwrap();
        let free = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = free.local_addr().unwrap().to_string();
        drop(free);
        let environment = FakeEnvironment::new(&[
            ("PATRONI_RAFT_SELF_ADDR", &address),
            ("PATRONI_RAFT_PARTNER_ADDRS", "127.0.0.1:1"),
            ("PATRONI_RAFT_PASSWORD", "secret"),
            ("PATRONI_RAFT_DATA_DIR", dir.path().to_str().unwrap()),
        ]);
        let loaded = Config::load_for(Purpose::Client, None, &environment).unwrap();
        assert!(check(&loaded.config).unwrap_err().contains(&address));
        let DcsSection::Raft(section) = &loaded.config.dcs else {
            panic!("the embedded store");
        };
        let settings = raft::NodeSettings::from_section(section, &address, "");
        let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
        let witness = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap();
            let shutdown = async { drop(stopped.await) };
            runtime.block_on(raft::witness(settings, shutdown))
        });
        let end = howdah_support::clock::now() + std::time::Duration::from_secs(20);
        while let Err(error) = check(&loaded.config) {
            assert!(howdah_support::clock::now() < end, "{error}");
        }
        stop.send(()).unwrap();
        witness.join().unwrap().unwrap();
    }
}
