//! The variables that configure other images, and their equivalents in Howdah.

use std::collections::BTreeMap;

use super::Fault;

const SPILO: &str = "Spilo";

/// Each row has the foreign variable, the image that uses it, and Howdah's equivalent.
const FOREIGN_VARIABLES: [(&str, &str, &str); 15] = [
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
];

/// Finds the variables of other images that are set while Howdah's equivalent is not.
pub(super) fn find(variables: &BTreeMap<String, String>) -> Vec<Fault> {
    let is_set = |name: &str| variables.get(name).is_some_and(|text| !text.is_empty());
    let hints = FOREIGN_VARIABLES.iter().filter(|(theirs, _, ours)| {
        is_set(theirs) && !is_set(ours) && !is_set(&format!("{ours}_FILE"))
    });
    hints
        .map(|(theirs, whose, ours)| {
            Fault::new(
                theirs,
                format!("is a variable of {whose} and has no effect; use {ours} instead"),
            )
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::variables;

    #[test]
    fn ours_exist_and_theirs_are_told_where_ours_are_missing() {
        for (_, _, ours) in FOREIGN_VARIABLES {
            assert!(
                variables::table().iter().any(|row| row.name == ours),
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
