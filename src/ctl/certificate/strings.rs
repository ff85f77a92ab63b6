//! The connection string in the form that each family of drivers reads. Each has the timeouts that its driver knows, because a host that goes silent
//! would otherwise hold a client for a quarter of an hour.

use howdah_config::HostPort;
use howdah_core::percent::encoded;

const VERIFY: &str = "sslmode=verify-full&sslrootcert=root.crt";
const LIBPQ_TIMEOUTS: &str = "connect_timeout=5&tcp_user_timeout=10000&keepalives_idle=5&keepalives_interval=2&keepalives_count=3";
/// The seconds that a driver without `tcp_user_timeout` waits for an answer. Java waits as long again while it closes a TLS socket.
const ANSWER_TIMEOUT: u32 = 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub(super) enum Driver {
    /// psql, psycopg, SQLAlchemy, Django, ActiveRecord and whatever else is built on libpq.
    #[default]
    #[value(aliases = ["psql", "psycopg", "sqlalchemy", "django", "activerecord"])]
    Libpq,
    Asyncpg,
    #[value(alias = "pgjdbc")]
    Jdbc,
    Pdo,
    /// node-postgres.
    #[value(alias = "node-pg")]
    Node,
    /// Go's lib/pq.
    #[value(alias = "lib/pq")]
    Pq,
    Pg8000,
}

/// What a string leads to.
pub(super) struct Destination<'a> {
    pub(super) hosts: &'a [String],
    pub(super) port: u16,
    pub(super) user: &'a str,
    pub(super) database: &'a str,
    /// The port is PostgreSQL's own, so the driver has to find the primary.
    pub(super) is_direct: bool,
    pub(super) is_pooled: bool,
    /// The router is beside the application. It ends the sessions to a lost host, so the driver needs no timeouts.
    pub(super) is_beside: bool,
}

impl Driver {
    /// Whether one string can name several hosts.
    pub(super) fn takes_hosts(self) -> bool {
        !matches!(self, Driver::Node | Driver::Pq | Driver::Pg8000)
    }

    /// One string, or one for each host.
    pub(super) fn strings(self, to: &Destination<'_>) -> Vec<String> {
        let (user, database, port) = (encoded(to.user), encoded(to.database), to.port);
        let addresses = to.hosts.iter().cloned().map(|host| {
            let port = Some(port);
            HostPort { host, port }.to_string()
        });
        let addresses: Vec<String> = addresses.collect();
        let only_if = |applies: bool, text: &'static str| if applies { text } else { "" };
        let writable = only_if(to.is_direct, "&target_session_attrs=read-write");
        let timeouts = |text: &str| {
            if to.is_beside {
                String::new()
            } else {
                text.to_owned()
            }
        };
        let libpq = timeouts(&format!("&{LIBPQ_TIMEOUTS}"));
        let (hosts, ports) = (
            to.hosts.join(","),
            vec![port.to_string(); to.hosts.len()].join(","),
        );
        let per_host = |options: &str| {
            let url =
                |address| format!("postgresql://{user}@{address}/{database}?{VERIFY}{options}");
            addresses.iter().map(url).collect()
        };
        let addresses = addresses.join(",");
        vec![match self {
            // Most frameworks parse the URL themselves, and accept a list of hosts only among its parameters.
            Driver::Libpq => format!(
                "postgresql:///{database}?user={user}&host={hosts}&port={ports}&{VERIFY}{libpq}{writable}"
            ),
            Driver::Asyncpg => {
                format!("postgresql://{user}@{addresses}/{database}?{VERIFY}{writable}")
            }
            Driver::Jdbc => format!(
                "jdbc:postgresql://{addresses}/{database}?user={user}&{VERIFY}{}{}",
                timeouts(&format!(
                    "&connectTimeout=5&socketTimeout={ANSWER_TIMEOUT}&tcpKeepAlive=true"
                )),
                only_if(to.is_direct, "&targetServerType=primary")
            ),
            Driver::Pdo => format!(
                "pgsql:host={hosts};port={port};dbname={};user={};{}",
                keyword_value(to.database),
                keyword_value(to.user),
                format!("{VERIFY}{libpq}{writable}").replace('&', ";")
            ),
            Driver::Node => {
                return per_host(&timeouts(&format!("&query_timeout={ANSWER_TIMEOUT}000")));
            }
            // With this option, lib/pq sends a statement and its parameters in one exchange.
            Driver::Pq => {
                let together = only_if(to.is_pooled, "&binary_parameters=yes");
                return per_host(&(timeouts("&connect_timeout=5") + together));
            }
            // pg8000 reads no URL. A string in JSON is also one in Python.
            Driver::Pg8000 => {
                let [user, database] = [to.user, to.database].map(serde_json::Value::from);
                let timeout = timeouts(&format!(", timeout={ANSWER_TIMEOUT}"));
                let call = |host| {
                    format!(
                        "pg8000.connect(user={user}, password=password, database={database}, host=\"{host}\", port={port}, ssl_context=ssl.create_default_context(cafile=\"root.crt\"){timeout})"
                    )
                };
                return to.hosts.iter().map(call).collect();
            }
        }]
    }

    /// What a string cannot say.
    pub(super) fn advice(self, to: &Destination<'_>) -> Vec<&'static str> {
        let own = match self {
            _ if to.is_beside => None,
            Driver::Libpq => None,
            Driver::Asyncpg => Some(
                "asyncpg has no timeout for each host. Pass timeout=5 and a command_timeout, and after a timeout try again with another host first.",
            ),
            Driver::Jdbc => Some("Raise socketTimeout above your longest statement."),
            Driver::Pdo => {
                Some("Set PDO::ATTR_TIMEOUT to 5, because PDO replaces connect_timeout with it.")
            }
            Driver::Node => Some(
                "Pass connectionTimeoutMillis: 5000, and raise query_timeout above your longest statement.",
            ),
            Driver::Pq => Some(
                "lib/pq has no timeout for a host that goes silent during a statement. Give its sockets a deadline with a Dialer.",
            ),
            Driver::Pg8000 => Some("Raise the timeout above your longest statement."),
        };
        let single = (!self.takes_hosts() && to.hosts.len() > 1).then_some(
            "This driver takes one host. Each of these leads to the same place, so try the next when one fails, or run a router beside the application (--router).",
        );
        let pooled = to.is_pooled.then_some(
            "The pooler keeps no session state between transactions: SET, temporary tables, advisory locks and LISTEN need the router.",
        );
        own.into_iter().chain(single).chain(pooled).collect()
    }
}

/// A value in libpq's keyword form, quoted if it has to be.
fn keyword_value(text: &str) -> String {
    match text
        .chars()
        .all(|it| it.is_alphanumeric() || "_-.".contains(it))
    {
        true => text.to_owned(),
        false => format!("'{}'", text.replace('\\', r"\\").replace('\'', r"\'")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_stay_names_in_every_form() {
        let hosts = ["db1".to_owned(), "fd00::2".to_owned()];
        let to = Destination {
            hosts: &hosts,
            port: 5432,
            user: "a&b",
            database: "it's \"x\"",
            is_direct: true,
            is_pooled: false,
            is_beside: false,
        };
        let begins = |driver: Driver, start: &str| {
            let last = driver.strings(&to).pop().unwrap();
            assert!(last.starts_with(start), "{last}");
            last
        };
        let libpq = begins(
            Driver::Libpq,
            "postgresql:///it%27s%20%22x%22?user=a%26b&host=db1,fd00::2&port=5432,5432&sslmode",
        );
        assert!(libpq.ends_with("&target_session_attrs=read-write"));
        begins(
            Driver::Asyncpg,
            "postgresql://a%26b@db1:5432,[fd00::2]:5432/it%27s",
        );
        assert!(
            begins(Driver::Jdbc, "jdbc:postgresql://db1:5432,[")
                .ends_with("&targetServerType=primary")
        );
        begins(
            Driver::Pdo,
            r#"pgsql:host=db1,fd00::2;port=5432;dbname='it\'s "x"';user='a&b';sslmode=verify-full;"#,
        );
        begins(Driver::Node, "postgresql://a%26b@[fd00::2]:5432/");
        begins(
            Driver::Pg8000,
            r#"pg8000.connect(user="a&b", password=password, database="it's \"x\"", host="fd00::2""#,
        );
    }
}
