//! The environment of the members and the router: what the user has set, and what makes them one cluster on one machine.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;

use howdah_config::store_table::STORES;
use howdah_config::{Fault, Faults, HostPort, TEST_CLUSTER_MEMBERS, env, value};
use serde_json::{Map, Value, json};

use super::directory::{Layout, home_of};
use super::fault::Member;
use super::ports::Reservation;
use crate::commands::healthcheck::local_address;

pub(super) const API_USER: &str = "howdah";
const CONTROL_VARIABLE: &str = "PATRONI_RESTAPI_LISTEN";
const CLIENT_PORT_VARIABLES: [&str; 2] = ["PATRONI_ROUTER_LISTEN", "PATRONI_ROUTER_REPLICA_LISTEN"];
const PARAMETERS_VARIABLE: &str = "PATRONI_POSTGRESQL_LOCAL_PARAMETERS";
const THROWAWAY_VARIABLE: &str = "PATRONI_THROWAWAY";

/// Prefixes that are refused, besides those of the stores: they differ between members, or would tie the cluster to a real one's backups or device.
const RESERVED_PREFIXES: [&str; 19] = [
    "PATRONI_BACKUP_REPOSITORY",
    "PATRONI_CITUS_",
    "PATRONI_CONFIGURATION",
    "PATRONI_CTL_",
    "PATRONI_GUARD",
    "PATRONI_LOG_DIR",
    "PATRONI_NAME",
    "PATRONI_POSTGRESQL_CONFIG_DIR",
    "PATRONI_POSTGRESQL_CONNECT_ADDRESS",
    "PATRONI_POSTGRESQL_DATA_DIR",
    "PATRONI_POSTGRESQL_LISTEN",
    "PATRONI_POSTGRESQL_PGPASS",
    "PATRONI_RESTAPI_",
    "PATRONI_ROUTER_MEMBERS",
    "PATRONI_ROUTER_STATUS_LISTEN",
    "PATRONI_STANDBY_CLUSTER_",
    "PATRONI_TAGS_",
    "PATRONI_WATCHDOG_",
    "POSTGRES_INITDB_WALDIR",
];

type Texts = BTreeMap<String, String>;

pub(super) struct Variables {
    given: Texts,
    /// The PostgreSQL parameters that the user has set for each member.
    parameters: Map<String, Value>,
    /// The address that takes requests for faults.
    pub(super) control: HostPort,
    /// Where clients reach the primary and the replicas.
    client_ports: [HostPort; 2],
    pub(super) is_throwaway: bool,
    is_in_image: bool,
}

fn is_reserved(name: &str) -> bool {
    RESERVED_PREFIXES
        .iter()
        .any(|prefix| name.starts_with(prefix))
        || STORES
            .iter()
            .any(|store| name.starts_with(&store.variable_prefix()))
}

fn fault(name: &str, reason: impl Into<String>) -> Faults {
    Faults(vec![Fault::new(name, reason)])
}

/// The text of a variable, unless it is empty.
fn text<'a>(given: &'a Texts, name: &str) -> Option<&'a str> {
    given
        .get(name)
        .map(String::as_str)
        .filter(|text| !text.is_empty())
}

/// The address in a variable. Without one, a container listens everywhere and a host on its loopback address.
fn address(given: &Texts, name: &str, port: u16, is_in_image: bool) -> Result<HostPort, Faults> {
    let default = if is_in_image { "*" } else { "127.0.0.1" };
    match text(given, name).unwrap_or(default).parse::<HostPort>() {
        Ok(address) => Ok(address.or_port(port)),
        Err(error) => Err(fault(name, error.to_string())),
    }
}

pub(super) fn control_address(given: &Texts, is_in_image: bool) -> Result<HostPort, Faults> {
    address(given, CONTROL_VARIABLE, 8008, is_in_image)
}

/// The address under which this machine reaches a listener of its own.
pub(super) fn from_here(listener: &HostPort) -> HostPort {
    let local = local_address(&listener.to_string());
    local.map_or_else(
        || listener.clone(),
        |(host, port)| HostPort {
            host,
            port: Some(port),
        },
    )
}

fn loopback(port: u16) -> String {
    format!("127.0.0.1:{port}")
}

impl Variables {
    pub(super) fn read(mut given: Texts, is_in_image: bool) -> Result<Variables, Faults> {
        let control = control_address(&given, is_in_image)?;
        let is_throwaway =
            text(&given, THROWAWAY_VARIABLE).map_or(Some(false), value::parse_bool_text);
        let is_throwaway =
            is_throwaway.ok_or_else(|| fault(THROWAWAY_VARIABLE, "must be on or off"))?;
        for name in [
            CONTROL_VARIABLE,
            THROWAWAY_VARIABLE,
            TEST_CLUSTER_MEMBERS,
            "NOTIFY_SOCKET",
        ] {
            given.remove(name);
        }
        let reason = "cannot be set for `howdah cluster`, which arranges its members, their addresses and their store itself; unset it";
        let reserved: Vec<Fault> = given
            .iter()
            .filter(|(name, text)| !text.is_empty() && is_reserved(name))
            .map(|(name, _)| Fault::new(name, reason))
            .collect();
        if !reserved.is_empty() {
            return Err(Faults(reserved));
        }
        let parameters = match text(&given, PARAMETERS_VARIABLE).map(env::dict) {
            None => Map::new(),
            Some(Ok(Value::Object(parameters))) => parameters,
            Some(_) => {
                return Err(fault(
                    PARAMETERS_VARIABLE,
                    "must be a map, such as {work_mem: 8MB}",
                ));
            }
        };
        if parameters.contains_key("unix_socket_directories") {
            return Err(fault("unix_socket_directories", reason));
        }
        // On a host PGPORT names the server that the user's own tools connect to.
        let port = match text(&given, "PGPORT")
            .filter(|_| is_in_image)
            .map(str::parse)
        {
            None => 5432,
            Some(Ok(port @ 1..=65_534)) => port,
            Some(_) => return Err(fault("PGPORT", "must be a number from 1 to 65534")),
        };
        let client_ports = [
            address(&given, CLIENT_PORT_VARIABLES[0], port, is_in_image)?,
            address(&given, CLIENT_PORT_VARIABLES[1], port + 1, is_in_image)?,
        ];
        Ok(Variables {
            given,
            parameters,
            control,
            client_ports,
            is_throwaway,
            is_in_image,
        })
    }

    pub(super) fn extend(&mut self, more: Vec<(OsString, OsString)>) {
        let text = |bytes: OsString| bytes.to_string_lossy().into_owned();
        self.given.extend(
            more.into_iter()
                .map(|(name, value)| (text(name), text(value))),
        );
    }

    /// Moves to free ports where the usual ones are taken and the user has named none: a host with PostgreSQL often runs a server on 5432.
    pub(super) fn reserve_client_ports(&mut self) -> std::io::Result<Vec<Reservation>> {
        let mut reservations = Vec::new();
        for (name, address) in CLIENT_PORT_VARIABLES.iter().zip(&mut self.client_ports) {
            if let Some(usual) = address.port
                && !self.is_in_image
                && text(&self.given, name).is_none()
            {
                let reservation = Reservation::of(usual).or_else(|_| Reservation::of(0))?;
                if reservation.port != usual {
                    super::say(&format!(
                        "Port {usual} belongs to another program: using {} instead.",
                        reservation.port
                    ));
                }
                address.port = Some(reservation.port);
                reservations.push(reservation);
            }
        }
        Ok(reservations)
    }

    pub(super) fn primary_port(&self) -> u16 {
        self.client_ports[0].port.unwrap_or_default()
    }

    /// Whether the user has set this variable, directly or through a file.
    fn is_set(&self, name: &str) -> bool {
        text(&self.given, name)
            .or(text(&self.given, &format!("{name}_FILE")))
            .is_some()
    }

    fn has_password(&self) -> bool {
        self.is_set("POSTGRES_PASSWORD") || self.is_set("PATRONI_SUPERUSER_PASSWORD")
    }

    fn scope(&self) -> &str {
        text(&self.given, "PATRONI_SCOPE").unwrap_or("test")
    }

    /// The connection strings for writes and for reads. They show a generated password, and never one of the user's.
    pub(super) fn urls(&self, layout: &Layout) -> [String; 2] {
        let named = |names: [&str; 2]| {
            let name = names.into_iter().find_map(|name| text(&self.given, name));
            howdah_core::percent::encoded(name.unwrap_or("postgres"))
        };
        let mut login = named(["PATRONI_SUPERUSER_USERNAME", "POSTGRES_USER"]);
        if !self.has_password() {
            login = format!("{login}:{}", layout.password);
        }
        let database = named(["POSTGRES_DB", "POSTGRES_USER"]);
        let url = |address| format!("postgres://{login}@{}/{database}", from_here(address));
        self.client_ports.each_ref().map(url)
    }

    /// What the members and the router have in common.
    fn shared(&self, layout: &Layout) -> Texts {
        let mut defaults = vec![
            ("PATRONI_SCOPE", self.scope()),
            ("PATRONI_REPLICATION_PASSWORD", &layout.secret),
            ("PATRONI_RESTAPI_USERNAME", API_USER),
            ("PATRONI_RESTAPI_PASSWORD", &layout.secret),
            // Longer than the lease and an election, so that a failover refuses no client.
            ("PATRONI_ROUTER_WAIT", "20"),
        ];
        if !self.has_password() {
            defaults.push(("POSTGRES_PASSWORD", &layout.password));
        }
        if self.is_set("PATRONI_POOLER_LISTEN") {
            defaults.push(("PATRONI_POOLER_PASSWORD", &layout.secret));
        }
        // A default given as its own variable would override what the user has set in this document.
        let first = text(&self.given, "PATRONI_BOOTSTRAP_DCS").and_then(|it| env::dict(it).ok());
        let is_chosen = |key: &str| {
            self.is_set(&format!("PATRONI_{}", key.to_uppercase()))
                || first.as_ref().is_some_and(|it| it.get(key).is_some())
        };
        if !is_chosen("synchronous_mode") {
            defaults.push(("PATRONI_SYNCHRONOUS_MODE", "quorum"));
        }
        if !["ttl", "loop_wait", "retry_timeout"]
            .into_iter()
            .any(is_chosen)
        {
            defaults.extend([
                ("PATRONI_TTL", "10"),
                ("PATRONI_LOOP_WAIT", "2"),
                ("PATRONI_RETRY_TIMEOUT", "3"),
            ]);
        }
        defaults.retain(|(name, _)| !self.is_set(name));
        let mut all = self.given.clone();
        all.extend(
            defaults
                .into_iter()
                .map(|(name, text)| (name.to_owned(), text.to_owned())),
        );
        all
    }

    pub(super) fn for_member(&self, directory: &Path, layout: &Layout, member: Member) -> Texts {
        let mut all = self.shared(layout);
        all.retain(|name, _| {
            !name.starts_with("PATRONI_ROUTER_") && name != "PATRONI_POOLER_LISTEN"
        });
        let home = home_of(directory, member).display().to_string();
        let mut parameters = self.parameters.clone();
        parameters.insert("unix_socket_directories".to_owned(), home.clone().into());
        if self.is_throwaway {
            // Commits still wait for the quorum and full pages are still written: a failover and pg_rewind need both.
            parameters.entry("fsync").or_insert("off".into());
        }
        let names_access = self.is_set("PATRONI_POSTGRESQL_PG_HBA")
            || self.is_set("PATRONI_BOOTSTRAP_PG_HBA")
            || self.is_set("POSTGRES_HOST_AUTH_METHOD");
        if !self.is_in_image && !names_access {
            // The rules of the image `postgres` trust 127.0.0.1, which on a host would let in every local user.
            let lines = [
                "local all all trust",
                "local replication all trust",
                "host all all 127.0.0.0/8 md5",
                "host replication all 127.0.0.0/8 md5",
            ];
            all.insert("PATRONI_POSTGRESQL_PG_HBA".to_owned(), lines.join("\n"));
        }
        let ports = layout.members[member.0];
        let partners = layout.each().filter(|(other, _)| *other != member);
        let partners: Vec<String> = partners
            .map(|(_, it)| loopback(it.store.advertised))
            .collect();
        let own = [
            ("PATRONI_NAME", member.to_string()),
            ("PATRONI_GUARD", "on".to_owned()),
            // A paused leader must not reset the developer's machine.
            ("PATRONI_WATCHDOG_MODE", "off".to_owned()),
            ("PATRONI_POSTGRESQL_DATA_DIR", format!("{home}/data")),
            ("PGDATA", format!("{home}/data")),
            ("PATRONI_POSTGRESQL_PGPASS", format!("{home}/pgpass")),
            (PARAMETERS_VARIABLE, Value::Object(parameters).to_string()),
            ("PATRONI_POSTGRESQL_LISTEN", loopback(ports.postgres.own)),
            (
                "PATRONI_POSTGRESQL_CONNECT_ADDRESS",
                loopback(ports.postgres.advertised),
            ),
            ("PATRONI_RESTAPI_LISTEN", loopback(ports.api.own)),
            (
                "PATRONI_RESTAPI_CONNECT_ADDRESS",
                loopback(ports.api.advertised),
            ),
            ("PATRONI_RESTAPI_PRIMARY_WHEN", "writable".to_owned()),
            ("PATRONI_RAFT_BIND_ADDR", loopback(ports.store.own)),
            ("PATRONI_RAFT_SELF_ADDR", loopback(ports.store.advertised)),
            ("PATRONI_RAFT_PARTNER_ADDRS", partners.join(",")),
            ("PATRONI_RAFT_PASSWORD", layout.secret.clone()),
        ];
        all.extend(own.map(|(name, text)| (name.to_owned(), text)));
        all
    }

    pub(super) fn for_router(&self, layout: &Layout) -> Texts {
        let mut all = self.shared(layout);
        let members: Vec<String> = layout
            .members
            .iter()
            .map(|it| loopback(it.api.advertised))
            .collect();
        let own = [
            ("PATRONI_ROUTER_MEMBERS", members.join(",")),
            ("PATRONI_ROUTER_STATUS_LISTEN", loopback(layout.page)),
            (CLIENT_PORT_VARIABLES[0], self.client_ports[0].to_string()),
            (CLIENT_PORT_VARIABLES[1], self.client_ports[1].to_string()),
        ];
        all.extend(own.map(|(name, text)| (name.to_owned(), text)));
        all
    }

    /// The configuration with which `patronictl` finds the cluster.
    pub(super) fn for_ctl(&self, layout: &Layout) -> Value {
        let store: Vec<String> = layout
            .members
            .iter()
            .map(|it| loopback(it.store.advertised))
            .collect();
        json!({
            "scope": self.scope(),
            "raft": {"partner_addrs": store, "password": layout.secret},
            "ctl": {"authentication": {"username": API_USER, "password": layout.secret}},
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(given: &[(&str, &str)]) -> Result<Variables, Faults> {
        let given = given
            .iter()
            .map(|(name, text)| (name.to_string(), text.to_string()));
        Variables::read(given.collect(), true)
    }

    fn of_member(given: &[(&str, &str)]) -> Texts {
        read(given)
            .unwrap()
            .for_member(Path::new("/c"), &Layout::new(3, false), Member(0))
    }

    #[test]
    fn the_store_and_the_backups_of_a_real_cluster_are_refused() {
        let given = [
            ("PATRONI_BACKUP_REPOSITORY", "/backups"),
            ("PATRONI_ETCD3_HOSTS", "etcd"),
        ];
        let Faults(faults) = read(&given).err().expect("a refusal");
        let names: Vec<&str> = faults.iter().map(|fault| fault.name.as_str()).collect();
        assert_eq!(names, given.map(|(name, _)| name));
    }

    #[test]
    fn no_default_hides_what_the_user_has_set() {
        let defaults = [
            "PATRONI_SYNCHRONOUS_MODE",
            "PATRONI_LOOP_WAIT",
            "POSTGRES_PASSWORD",
        ];
        let plain = of_member(&[]);
        let chosen = of_member(&[
            ("PATRONI_BOOTSTRAP_DCS", "{synchronous_mode: false, ttl: 5}"),
            ("POSTGRES_PASSWORD_FILE", "/run/password"),
        ]);
        for name in defaults {
            assert!(
                plain.contains_key(name) && !chosen.contains_key(name),
                "{name}"
            );
        }
    }

    #[test]
    fn only_a_generated_password_is_shown() {
        let layout = Layout::new(3, false);
        assert!(read(&[]).unwrap().urls(&layout)[0].contains(&layout.password));
        let given = [
            ("POSTGRES_PASSWORD", "secret"),
            ("POSTGRES_USER", "a b"),
            ("PGPORT", "6000"),
        ];
        assert_eq!(
            read(&given).unwrap().urls(&layout)[1],
            "postgres://a%20b@127.0.0.1:6001/a%20b"
        );
    }
}
