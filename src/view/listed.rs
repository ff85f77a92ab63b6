//! The members that the configuration lists, whether or not they run.

use howdah_config::{Config, HostPort};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listed {
    /// The name that it has unless it is given another.
    pub name: String,
    pub host: String,
    /// Where its REST API is unless it is given another port.
    pub api_url: String,
}

/// The members of the production mode. Outside it, there are none.
#[must_use]
pub fn listed(config: &Config) -> Vec<Listed> {
    let Some(production) = &config.production else {
        return Vec::new();
    };
    let port = config.restapi.connect_address.port;
    let member = |host: &String| Listed {
        name: production.name_of(host).to_owned(),
        host: host.clone(),
        api_url: config.api_url_at(
            &HostPort {
                host: host.clone(),
                port,
            }
            .or_port(8008),
        ),
    };
    production.members.iter().map(member).collect()
}
