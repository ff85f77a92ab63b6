//! The lines of pg_hba.conf and pg_ident.conf with which members of the production mode log in. They are added to whatever rules the user gives, so
//! that a change of those cannot stop replication.

use howdah_config::certificates::{MEMBER_NAME, POOLER_NAME};
use howdah_config::production::CERTIFICATE_MAP;
use howdah_config::{Config, Production, hba};
use howdah_postgres::sql::quote_identifier;
use howdah_postgres::upkeep::pooler::ROLE as POOLER_ROLE;

/// The map in pg_ident.conf for the operating system's user.
const SOCKET_MAP: &str = "howdah_socket";

/// The roles that members use, the superuser first.
fn roles(config: &Config) -> Vec<&str> {
    let users = &config.postgresql.authentication;
    let users = [
        Some(&users.superuser),
        Some(&users.replication),
        users.rewind.as_ref(),
    ];
    users
        .into_iter()
        .filter_map(|user| user?.username.as_deref())
        .collect()
}

/// Returns all lines of pg_hba.conf. The user's rules come last, except those that name the superuser, which would never apply there.
pub(super) fn hba(config: &Config, configured: Option<Vec<String>>) -> Vec<String> {
    let roles = roles(config);
    let names_superuser = |line: &String| {
        let users = hba::fields(line).get(2).map(|it| hba::name(it));
        users.is_some() && users.as_deref() == roles.first().copied()
    };
    let configured = configured.unwrap_or_else(|| config.bootstrap.pg_hba.clone());
    let (first, last): (Vec<_>, Vec<_>) = configured.into_iter().partition(names_superuser);
    let quoted: Vec<_> = roles.iter().map(|role| quote_identifier(role)).collect();
    let quoted = quoted.join(",");
    let mut lines = match config.bootstrap.trusts_socket {
        true => vec!["local all,replication all trust".to_owned()],
        false => vec![format!(
            "local all,replication {quoted} peer map={SOCKET_MAP}"
        )],
    };
    lines.extend(first);
    lines.push(format!(
        "hostssl all,replication {quoted},{POOLER_ROLE} all cert map={CERTIFICATE_MAP}"
    ));
    lines.push(format!(
        "host all,replication {quoted},{POOLER_ROLE} all reject"
    ));
    lines.extend(last);
    lines
}

/// Returns all lines of pg_ident.conf.
pub(super) fn ident(
    config: &Config,
    production: &Production,
    configured: Option<Vec<String>>,
) -> Vec<String> {
    let mut lines = vec![format!("{CERTIFICATE_MAP} {POOLER_NAME} {POOLER_ROLE}")];
    let system_user = quote_identifier(&production.system_user);
    for role in roles(config).into_iter().map(quote_identifier) {
        lines.push(format!("{CERTIFICATE_MAP} {MEMBER_NAME} {role}"));
        lines.push(format!("{SOCKET_MAP} {system_user} {role}"));
    }
    lines.extend(configured.into_iter().flatten());
    lines
}

#[cfg(test)]
mod tests {
    use howdah_config::FakeEnvironment;
    use howdah_config::cluster_secret::ClusterSecret;

    use super::*;

    #[test]
    fn the_superuser_is_found_behind_a_quoted_name_and_not_within_a_list_of_databases() {
        let secret = ClusterSecret::generate();
        let variables = [("PATRONI_MEMBERS", "host1"), ("PATRONI_SECRET", &secret)];
        let config = Config::load(None, &FakeEnvironment::new(&variables))
            .unwrap()
            .config;
        let own = [
            "host shop, postgres all all md5",
            r#"hostssl "my shop" postgres all md5"#,
        ];
        let lines = hba(&config, Some(own.map(str::to_owned).into()));
        assert_eq!([&lines[4], &lines[1]], own);
    }

    #[test]
    fn only_a_rule_that_names_the_superuser_precedes_those_of_the_members() {
        let secret = ClusterSecret::generate();
        let variables = [("PATRONI_MEMBERS", "host1"), ("PATRONI_SECRET", &secret)];
        let config = Config::load(None, &FakeEnvironment::new(&variables))
            .unwrap()
            .config;
        let own = [
            "host all all all md5",
            "hostssl all postgres 10.1.1.1/32 scram-sha-256",
        ];
        assert_eq!(
            hba(&config, Some(own.map(str::to_owned).into())),
            [
                r#"local all,replication "postgres","replicator" peer map=howdah_socket"#,
                own[1],
                r#"hostssl all,replication "postgres","replicator",howdah_pooler all cert map=howdah_certificates"#,
                r#"host all,replication "postgres","replicator",howdah_pooler all reject"#,
                own[0],
            ]
        );
        assert_eq!(
            hba(&config, None).last().unwrap(),
            "hostssl all all all scram-sha-256"
        );
    }
}
