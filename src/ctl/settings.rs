//! Where ctl's settings come from (spec/ctl.md §1): a file, the daemon's environment, `-d`.
//!
//! `ctl` needs the store and REST settings, and a scope for most commands. It does not require settings that only a member needs.

use std::path::PathBuf;

use howdah_config::store_table::{AddressKeys, STORES, StoreKind};
use howdah_config::{
    Config, Environment, FakeEnvironment, IN_CONTAINER, Purpose, TEST_CLUSTER_DIR,
    TEST_CLUSTER_FILE,
};

use super::{Failure, Globals, error, package};

/// The configuration for one cluster.
pub(super) fn load(
    globals: &Globals,
    cluster: Option<&str>,
    environment: &dyn Environment,
) -> Result<Config, Failure> {
    let path = config_path(globals, environment)?;
    let service =
        package::Service::find(environment).filter(|_| path.is_none() && globals.dcs_url.is_none());
    let loaded = match service {
        Some(service) => Config::load_for(
            Purpose::Client,
            Some(package::CONFIGURATION.as_ref()),
            &service,
        ),
        None => Config::load_for(Purpose::Client, path.as_deref(), environment),
    };
    let mut config = loaded
        .map_err(|faults| Failure::Error(faults.to_string()))?
        .config;
    howdah_config::certificates::provide_in_memory(&mut config)?;
    if let Some(cluster) = cluster {
        config.scope = cluster.to_owned();
    }
    if let Some(url) = &globals.dcs_url {
        let (dcs, namespace) = parse_dcs_url(url)?;
        config.dcs = dcs;
        if let Some(namespace) = namespace {
            config.namespace = namespace;
        }
    }
    Ok(config)
}

fn config_path(
    globals: &Globals,
    environment: &dyn Environment,
) -> Result<Option<PathBuf>, Failure> {
    if let Some(path) = &globals.config_file {
        let path = PathBuf::from(path);
        if !path.exists() {
            return error(format!(
                "Provided config file {} not existing or no read rights. Check the -c/--config-file parameter",
                path.display()
            ));
        }
        return Ok(Some(path));
    }
    let variables = environment.variables();
    if variables.contains_key("PATRONI_CONFIGURATION") {
        return Ok(None);
    }
    if variables.contains_key(IN_CONTAINER)
        && let Some(data_dir) = howdah_config::env::pgdata(environment)
    {
        let of_test_cluster = [&data_dir, TEST_CLUSTER_DIR, TEST_CLUSTER_FILE];
        let of_test_cluster = PathBuf::from_iter(of_test_cluster);
        if of_test_cluster.exists() {
            return Ok(Some(of_test_cluster));
        }
    }
    let base = match (variables.get("XDG_CONFIG_HOME"), variables.get("HOME")) {
        (Some(base), _) if !base.is_empty() => PathBuf::from(base),
        (_, Some(home)) => PathBuf::from(home).join(".config"),
        _ => return Ok(globals.member_file.clone()),
    };
    let default = base.join("patroni/patronictl.yaml");
    Ok(default
        .exists()
        .then_some(default)
        .or_else(|| globals.member_file.clone()))
}

/// `[scheme://][host][:port][/namespace]` (spec/ctl.md §1.2).
fn parse_dcs_url(url: &str) -> Result<(howdah_config::DcsSection, Option<String>), Failure> {
    let (scheme, rest) = match url.split_once("://") {
        Some((scheme, rest)) => (Some(scheme), rest),
        None => (None, url),
    };
    let (authority, path) = rest
        .split_once('/')
        .map_or((rest, ""), |(authority, path)| (authority, path));
    let (host, port) = match howdah_peers::address_of(authority) {
        Some((host, port)) => (host, port),
        None if authority.is_empty() => (String::new(), None),
        None => return error(format!("{url} is not a DCS URL")),
    };
    let store = match scheme {
        Some(scheme) => STORES.iter().find(|row| row.section == scheme),
        None => STORES
            .iter()
            .find(|row| row.url.is_some_and(|(default, _)| Some(default) == port))
            .or(Some(StoreKind::Etcd.row())),
    };
    let Some((store, (default_port, keys))) = store.and_then(|row| Some((row, row.url?))) else {
        return error(format!("Unknown dcs scheme: {}", scheme.unwrap_or("")));
    };
    let host = if host.is_empty() {
        "localhost".to_owned()
    } else {
        host
    };
    let port = port.unwrap_or(default_port);
    let bracketed = if host.contains(':') {
        format!("[{host}]")
    } else {
        host.clone()
    };
    let variable = |key: &str| store.variable_prefix() + key;
    let variables = match keys {
        AddressKeys::Host => vec![(variable("HOST"), format!("{bracketed}:{port}"))],
        AddressKeys::Hosts => vec![(variable("HOSTS"), format!("'{bracketed}:{port}'"))],
        AddressKeys::HostsAndPort => vec![
            (variable("HOSTS"), format!("'{host}'")),
            (variable("PORT"), port.to_string()),
        ],
    };
    let pairs: Vec<(&str, &str)> = variables
        .iter()
        .map(|(name, value)| (name.as_str(), value.as_str()))
        .collect();
    let loaded = Config::load_for(Purpose::Client, None, &FakeEnvironment::new(&pairs))
        .map_err(|faults| Failure::Error(faults.to_string()))?;
    let namespace = (!path.is_empty()).then(|| format!("/{path}"));
    Ok((loaded.config.dcs, namespace))
}

#[cfg(test)]
mod tests {
    use howdah_config::DcsSection;

    use super::*;

    fn globals() -> Globals {
        Globals {
            member_file: None,
            config_file: None,
            dcs_url: None,
            insecure: false,
        }
    }

    #[test]
    fn urls_of_stores() {
        let url = |url: &str| {
            parse_dcs_url(url).map(|(dcs, namespace)| (dcs, namespace.unwrap_or_default()))
        };
        let (dcs, namespace) = url("etcd3://10.0.0.1:1234/prod").unwrap();
        assert_eq!((dcs.name(), namespace.as_str()), ("etcd3", "/prod"));
        let DcsSection::Etcd3(etcd) = dcs else {
            panic!()
        };
        assert_eq!(etcd.endpoints, ["http://10.0.0.1:1234"]);
        assert_eq!(url("localhost").unwrap().0.name(), "etcd");
        assert_eq!(url("localhost:8500").unwrap().0.name(), "consul");
        assert_eq!(url(":2181").unwrap().0.name(), "zookeeper");
        assert!(
            matches!(url("ldap://x"), Err(Failure::Error(text)) if text == "Unknown dcs scheme: ldap")
        );
    }

    #[test]
    fn a_file_for_ctl_alone_is_enough() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("ctl.yml");
        std::fs::write(
            &path,
            "scope: demo\netcd3:\n  host: 10.0.0.1:2379\nctl:\n  insecure: true\n",
        )
        .unwrap();
        let globals = Globals {
            config_file: Some(path.to_str().unwrap().to_owned()),
            ..globals()
        };
        let config = load(&globals, None, &howdah_config::ProcessEnvironment).unwrap();
        assert_eq!(
            (
                config.scope.as_str(),
                config.dcs.name(),
                config.ctl.insecure
            ),
            ("demo", "etcd3", true)
        );
        let config = load(&globals, Some("other"), &howdah_config::ProcessEnvironment).unwrap();
        assert_eq!(config.scope, "other");
    }

    #[test]
    fn the_environment_of_a_node_is_enough() {
        let environment = FakeEnvironment::new(&[
            ("PATRONI_SCOPE", "demo"),
            ("PATRONI_ETCD3_HOSTS", "a:2379,b:2379"),
        ]);
        let config = load(&globals(), None, &environment).unwrap();
        assert_eq!(
            (config.scope.as_str(), config.dcs.name()),
            ("demo", "etcd3")
        );
    }

    #[test]
    fn a_missing_file_is_named() {
        let globals = Globals {
            config_file: Some("/nonexistent/x.yml".to_owned()),
            ..globals()
        };
        let failed = load(&globals, None, &FakeEnvironment::default());
        assert!(
            matches!(failed, Err(Failure::Error(text)) if text.starts_with("Provided config file /nonexistent/x.yml not existing"))
        );
    }
}
