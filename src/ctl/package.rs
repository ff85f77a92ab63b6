//! The configuration of the Debian package's service, which `patronictl` uses when it is given no other.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use howdah_config::{Environment, IN_CONTAINER};

pub(super) const CONFIGURATION: &str = "/etc/patroni/config.yml";
/// The `EnvironmentFile` of the service.
const VARIABLES: &str = "/etc/patroni_env.conf";

/// An environment with the service's variables.
pub(super) struct Service<'a>(&'a dyn Environment);

impl Service<'_> {
    /// Returns `None` if variables already describe a cluster, or this user cannot read the service's configuration.
    pub(super) fn find(environment: &dyn Environment) -> Option<Service<'_>> {
        let mut variables = environment.variables();
        variables.retain(|name, _| !name.starts_with("PATRONI_LOG"));
        let is_configured =
            howdah_config::env::has_settings(&variables) || variables.contains_key(IN_CONTAINER);
        (!is_configured && environment.bytes(Path::new(CONFIGURATION)).is_ok())
            .then_some(Service(environment))
    }
}

impl Environment for Service<'_> {
    fn variables(&self) -> BTreeMap<String, String> {
        let mut variables = self.0.variables();
        let text = self.0.read(Path::new(VARIABLES)).unwrap_or_default();
        for (name, value) in text.lines().filter_map(|line| line.split_once('=')) {
            let value = value.trim();
            let unquoted = ['"', '\'']
                .iter()
                .find_map(|quote| value.strip_prefix(*quote)?.strip_suffix(*quote));
            variables.insert(name.trim().to_owned(), unquoted.unwrap_or(value).to_owned());
        }
        variables
    }

    fn bytes(&self, path: &Path) -> std::io::Result<Vec<u8>> {
        self.0.bytes(path)
    }

    fn has_address_of(&self, host: &str) -> bool {
        self.0.has_address_of(host)
    }

    fn host_name(&self) -> Option<String> {
        self.0.host_name()
    }

    fn host_address(&self) -> Option<IpAddr> {
        self.0.host_address()
    }

    fn postgres_bin_dir(&self) -> Option<PathBuf> {
        self.0.postgres_bin_dir()
    }
}
