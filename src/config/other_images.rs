//! The variables that configure other images, and their equivalents in Howdah.

use std::collections::BTreeMap;

use super::Fault;
use super::store_table::STORE_SECTIONS;

const SPILO: &str = "Spilo";
const BITNAMI: &str = "Bitnami's image";

/// Each row has the foreign variable, the image that uses it, and Howdah's equivalent.
const FOREIGN_VARIABLES: [(&str, &str, &str); 21] = [
    ("SCOPE", SPILO, "PATRONI_SCOPE"),
    ("SPILO_CONFIGURATION", SPILO, "PATRONI_CONFIGURATION"),
    ("PGUSER_SUPERUSER", SPILO, "PATRONI_SUPERUSER_USERNAME"),
    ("PGPASSWORD_SUPERUSER", SPILO, "PATRONI_SUPERUSER_PASSWORD"),
    ("PGUSER_STANDBY", SPILO, "PATRONI_REPLICATION_USERNAME"),
    ("PGPASSWORD_STANDBY", SPILO, "PATRONI_REPLICATION_PASSWORD"),
    ("ETCD_HOST", SPILO, "PATRONI_ETCD_HOST"),
    ("ETCD_HOSTS", SPILO, "PATRONI_ETCD_HOSTS"),
    ("ETCD_DISCOVERY_DOMAIN", SPILO, "PATRONI_ETCD_SRV"),
    ("ETCD3_HOST", SPILO, "PATRONI_ETCD3_HOST"),
    ("ETCD3_HOSTS", SPILO, "PATRONI_ETCD3_HOSTS"),
    ("ETCD3_DISCOVERY_DOMAIN", SPILO, "PATRONI_ETCD3_SRV"),
    ("ZOOKEEPER_HOSTS", SPILO, "PATRONI_ZOOKEEPER_HOSTS"),
    ("EXHIBITOR_HOSTS", SPILO, "PATRONI_EXHIBITOR_HOSTS"),
    ("KUBERNETES_LABELS", SPILO, "PATRONI_KUBERNETES_LABELS"),
    ("CONSUL_HOST", SPILO, "PATRONI_CONSUL_HOST"),
    ("POSTGRESQL_USERNAME", BITNAMI, "POSTGRES_USER"),
    ("POSTGRESQL_PASSWORD", BITNAMI, "POSTGRES_PASSWORD"),
    ("POSTGRESQL_DATABASE", BITNAMI, "POSTGRES_DB"),
    (
        "POSTGRESQL_MASTER_HOST",
        BITNAMI,
        "PATRONI_STANDBY_CLUSTER_HOST",
    ),
    (
        "REPMGR_PARTNER_NODES",
        BITNAMI,
        "PATRONI_RAFT_PARTNER_ADDRS",
    ),
];

/// Finds the variables of other images that are set while Howdah's equivalent is not.
pub(super) fn find(variables: &BTreeMap<String, String>) -> Vec<Fault> {
    let is_set = |name: &str| variables.get(name).is_some_and(|text| !text.is_empty());
    let hints = FOREIGN_VARIABLES.iter().filter(|(theirs, _, ours)| {
        is_set(theirs) && !is_set(ours) && !is_set(&format!("{ours}_FILE"))
    });
    hints
        .map(|(theirs, whose, ours)| {
            let more = match *theirs {
                "SPILO_CONFIGURATION" => ". That one is a whole configuration file, so give it rules under postgresql.pg_hba, and the passwords",
                _ => "",
            };
            Fault::new(
                theirs,
                format!("is a variable of {whose} and has no effect; use {ours} instead{more}"),
            )
        })
        .collect()
}

/// Whether one of our variables says where the store or the other members are.
fn names_peers(name: &str) -> bool {
    let Some((section, key)) = name
        .strip_prefix("PATRONI_")
        .map(|it| it.split_once('_').unwrap_or((it, "")))
    else {
        return false;
    };
    let is_store = STORE_SECTIONS.contains(&section.to_lowercase().as_str());
    let is_address = [
        "HOST",
        "HOSTS",
        "URL",
        "SRV",
        "PROXY",
        "LABELS",
        "PARTNER_ADDRS",
    ]
    .contains(&key);
    (is_store && is_address) || matches!(name, "PATRONI_MEMBERS" | "PATRONI_STANDBY_CLUSTER_HOST")
}

/// Says which variable shows that this member was not meant to be a primary on its own.
pub(super) fn sign_of_peers(variables: &BTreeMap<String, String>) -> Option<String> {
    let is_empty = |(name, text): &(&String, &String)| text.trim().is_empty() && names_peers(name);
    // A template leaves this one empty for every cluster that is no standby.
    let mut own = variables
        .iter()
        .filter(|(name, _)| *name != "PATRONI_STANDBY_CLUSTER_HOST");
    let empty = own
        .find(is_empty)
        .map(|(name, _)| format!("{name} is empty"));
    let is_set = |name: &str| variables.get(name).is_some_and(|text| !text.is_empty());
    let mut foreign = FOREIGN_VARIABLES
        .iter()
        .filter(|(theirs, _, ours)| is_set(theirs) && !is_set(ours) && names_peers(ours));
    empty.or_else(|| {
        let (theirs, whose, ours) = foreign.next()?;
        Some(format!(
            "{theirs} is a variable of {whose}, which is called {ours} here"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::variables;

    #[test]
    fn ours_exist_and_theirs_are_told_where_ours_are_missing() {
        for (_, _, ours) in FOREIGN_VARIABLES {
            assert!(
                ours.starts_with("POSTGRES_")
                    || variables::table().iter().any(|row| row.name == ours),
                "{ours}"
            );
        }
        let variables = [
            ("SCOPE", "orders"),
            ("PATRONI_SCOPE", "orders"),
            ("PGPASSWORD_STANDBY", "secret"),
            ("PGUSER_STANDBY", ""),
        ];
        let variables = variables.map(|(name, text)| (name.to_owned(), text.to_owned()));
        let hints: Vec<String> = find(&variables.into())
            .iter()
            .map(ToString::to_string)
            .collect();
        assert_eq!(
            hints,
            [
                "PGPASSWORD_STANDBY: is a variable of Spilo and has no effect; use PATRONI_REPLICATION_PASSWORD instead"
            ]
        );
    }
}
