//! Gets the rules from the server, or from the text of pg_hba.conf while no server can be asked.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::join_all;
use howdah_config::hba::{self, HostRule};
use howdah_config::production::CERTIFICATE_MAP;
use howdah_support::listen::{own_addresses, own_networks};
use howdah_support::network::Network;
use serde::{Deserialize, Serialize};

use super::{Hosts, Method, Name, Rule};
use crate::sql::Session;

/// How long the lookup of a host name may take. After that, the name keeps its previous addresses.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);
const SAME_ROLE: [&str; 2] = ["samerole", "samegroup"];
/// The first version that has regular expressions in pg_hba.conf.
const HAS_PATTERNS: u32 = 16;

/// A line that PostgreSQL cannot parse has no type. One that only has an error, such as `hostssl` without TLS, is loaded.
const ROWS_SQL: &str =
    "SELECT json_agg(r)::text FROM pg_hba_file_rules AS r HAVING bool_and(type IS NOT NULL)";

/// The members of groups, and the names that match patterns. As in pg_hba.conf, a superuser is a member only of the groups that it was granted.
const NAMES_SQL: &str = "
    WITH RECURSIVE items (item) AS (SELECT unnest($1::text[])),
    members (role, member) AS (
        SELECT oid, oid FROM pg_roles WHERE '+' || rolname = ANY ($1) OR 'samerole' = ANY ($1) AND rolname IN (SELECT datname FROM pg_database)
        UNION SELECT role, m.member FROM members JOIN pg_auth_members AS m ON m.roleid = members.member),
    names (name) AS (SELECT rolname FROM pg_roles UNION SELECT datname FROM pg_database)
    SELECT '+' || pg_get_userbyid(role), pg_get_userbyid(member)::text FROM members
    UNION SELECT item, datname FROM items, pg_database WHERE item = 'samerole'
    UNION SELECT item, name FROM items, names WHERE CASE WHEN item LIKE '/%' THEN name ~ substr(item, 2) END
    ORDER BY 1, 2";

/// A row of `pg_hba_file_rules`. A name that would otherwise be a keyword or a group has quotes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Row {
    pub(crate) line_number: u32,
    #[serde(rename = "type")]
    pub(crate) kind: String,
    pub(crate) database: Vec<String>,
    pub(crate) user_name: Vec<String>,
    pub(crate) address: Option<String>,
    pub(crate) netmask: Option<String>,
    pub(crate) auth_method: String,
    pub(crate) options: Option<Vec<String>>,
}

/// The lines of pg_hba.conf, and what their names stand for.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listing {
    rows: Vec<Row>,
    /// The roles or databases of each group and pattern.
    names: BTreeMap<String, Vec<String>>,
    addresses: BTreeMap<String, Vec<IpAddr>>,
}

/// The clients that this address of a rule matches.
#[must_use]
pub fn hosts(address: &str, mask: Option<IpAddr>) -> Hosts {
    let (host, prefix) = address.split_once('/').unwrap_or((address, ""));
    match host {
        _ if host == "all" || prefix == "0" || mask.is_some_and(|it| it.is_unspecified()) => {
            Hosts::All
        }
        "localhost" | "samehost" => Hosts::ThisOne,
        _ if host.parse::<IpAddr>().is_ok_and(|it| it.is_loopback()) => Hosts::ThisOne,
        _ => Hosts::Some,
    }
}

/// Whether only the server can tell what this item of a list stands for.
fn is_indirect(item: &str) -> bool {
    SAME_ROLE.contains(&item) || item.starts_with(['+', '@']) || hba::name(item).starts_with('/')
}

impl Row {
    fn of_fields(line: usize, fields: &[String]) -> Option<Row> {
        // An included file may have any rule.
        let unknown = ["host", "@file,replication", "@file", "unknown", "md5"].map(str::to_owned);
        let includes = fields.first()?.starts_with("include");
        let it = HostRule::of(if includes { &unknown } else { fields })?;
        let list = |text| hba::items(text).map(str::to_owned).collect();
        Some(Row {
            line_number: u32::try_from(line).ok()?,
            kind: it.kind.to_owned(),
            database: list(it.databases),
            user_name: list(it.users),
            address: Some(hba::name(it.address)),
            netmask: it.mask.map(|it| it.to_string()),
            auth_method: hba::name(it.method),
            options: Some(it.options.to_vec()),
        })
    }

    fn host_name(&self) -> Option<&str> {
        let address = self.address.as_deref()?;
        let is_keyword = ["all", "samehost", "samenet", "localhost"].contains(&address);
        (!is_keyword && Network::parse(address).is_none()).then_some(address)
    }

    fn method(&self) -> Method {
        let mut options = self.options.iter().flatten();
        let map = format!("map={CERTIFICATE_MAP}");
        match self.auth_method.as_str() {
            "reject" => Method::Reject,
            "cert" if options.any(|it| *it == map) => Method::MembersCertificate,
            "cert" => Method::Certificate,
            _ if options.any(|it| it.starts_with("clientcert=")) => Method::Certificate,
            "trust" => Method::Trust,
            "md5" | "scram-sha-256" | "password" => Method::Password,
            other => Method::Other(other.to_owned()),
        }
    }
}

impl Listing {
    /// Reads the text of a file. Its groups, patterns, host names and included files stay unknown.
    #[must_use]
    pub fn of_text(text: &str) -> Listing {
        let lines = hba::lines(text).into_iter();
        Listing::of_rows(
            lines
                .filter_map(|(line, it)| Row::of_fields(line, &it))
                .collect(),
        )
    }

    pub(crate) fn of_rows(rows: Vec<Row>) -> Listing {
        Listing {
            rows,
            ..Listing::default()
        }
    }

    /// Asks the server for the rules in its files, of which `text` is the main one. Returns `None` if it would refuse to load them.
    ///
    /// # Errors
    /// A query failed.
    pub async fn ask(session: &Session, text: &str) -> anyhow::Result<Option<Listing>> {
        let (version, written) = (session.version().await?, Listing::of_text(text));
        if !version.at_least(10) {
            return Ok(Some(written));
        }
        let Some(rows) = session.query(ROWS_SQL, &[]).await?.pop() else {
            return Ok(None);
        };
        let mut rows: Vec<Row> = serde_json::from_str(rows.try_get(0)?)?;
        rows.retain(|it| it.kind != "local");
        // The view drops quotes, so it shows the role "all" like the keyword.
        let written = BTreeMap::from_iter(written.rows.iter().map(|it| (it.line_number, it)));
        for row in &mut rows {
            let Some(line) = written.get(&row.line_number) else {
                continue;
            };
            for (list, quoted) in [
                (&mut row.database, &line.database),
                (&mut row.user_name, &line.user_name),
            ] {
                if quoted
                    .iter()
                    .map(|it| hba::name(it))
                    .eq(list.iter().cloned())
                {
                    list.clone_from(quoted);
                }
            }
        }
        Ok(Some(Listing::of_rows(rows)))
    }

    fn indirect_items(&self) -> impl Iterator<Item = &String> {
        let items = (self.rows.iter()).flat_map(|it| it.database.iter().chain(&it.user_name));
        items.filter(|it| is_indirect(it))
    }

    /// Whether the rules depend on more than their text: on roles, databases, DNS or other files.
    #[must_use]
    pub fn is_indirect(&self) -> bool {
        self.indirect_items().next().is_some()
            || self.rows.iter().any(|it| it.host_name().is_some())
    }

    /// Finds out what the groups, patterns and host names stand for at present.
    ///
    /// # Errors
    /// A query failed.
    pub async fn expand(&mut self, session: &Session) -> anyhow::Result<()> {
        let items = self.indirect_items().filter(|it| !it.starts_with('@'));
        let items = Vec::from_iter(items.map(|it| key(it)));
        let mut names = BTreeMap::from_iter(items.iter().map(|it| (it.clone(), Vec::new())));
        if !items.is_empty() {
            let has_patterns = session.version().await?.at_least(HAS_PATTERNS);
            let (asked, literal): (Vec<_>, Vec<_>) =
                (items.into_iter()).partition(|it| has_patterns || !it.starts_with('/'));
            names.extend(literal.into_iter().map(|it| (it.clone(), vec![it])));
            for row in session.query(NAMES_SQL, &[&asked]).await? {
                (names.entry(row.try_get(0)?).or_default()).push(row.try_get(1)?);
            }
        }
        self.names = names;
        let hosts = self.rows.iter().filter_map(Row::host_name);
        let lookups = hosts.filter(|it| !it.starts_with('.')).map(async |host| {
            let found = tokio::net::lookup_host((host, 0));
            let found = tokio::time::timeout(LOOKUP_TIMEOUT, found).await.ok()?;
            // For PostgreSQL too, a name that does not resolve matches nobody.
            let mut found = Vec::from_iter(found.into_iter().flatten().map(|it| it.ip()));
            found.sort_unstable();
            Some((host.to_owned(), found))
        });
        let found = join_all(lookups).await;
        self.addresses.extend(found.into_iter().flatten());
        Ok(())
    }

    /// The rules, with this host's present addresses for `samehost` and `samenet`.
    #[must_use]
    pub fn rules(&self) -> Vec<Rule> {
        self.rows.iter().flat_map(|it| self.rules_of(it)).collect()
    }

    /// One rule, and for `samerole` another for each database.
    fn rules_of(&self, row: &Row) -> Vec<Rule> {
        let (plain, tls, gssapi) = match row.kind.as_str() {
            "host" => (true, true, true),
            "hostssl" => (false, true, false),
            "hostnossl" => (true, false, true),
            "hostgssenc" => (false, false, true),
            "hostnogssenc" => (true, true, false),
            _ => return Vec::new(),
        };
        let address = row.address.as_deref().unwrap_or_default();
        let mask = row.netmask.as_deref().and_then(|it| it.parse().ok());
        let mut rule = Rule {
            line: row.line_number as usize,
            plain,
            tls,
            gssapi,
            databases: row
                .database
                .iter()
                .flat_map(|it| self.databases(it))
                .collect(),
            users: row.user_name.iter().flat_map(|it| self.users(it)).collect(),
            is_expanded: (row.database.iter().chain(&row.user_name)).any(|it| is_indirect(it)),
            from: hosts(address, mask),
            networks: self.networks(address, mask),
            names_host: row.host_name().is_some(),
            is_pending: false,
            method: row.method(),
        };
        // No answer will ever list the addresses of a suffix.
        let is_unresolved = rule.networks.is_none() && rule.names_host && !address.starts_with('.');
        rule.is_pending = is_unresolved
            || (rule.databases.iter().chain(&rule.users)).any(|it| *it == Name::Unknown);
        let is_same_role = row
            .database
            .iter()
            .any(|it| SAME_ROLE.contains(&it.as_str()));
        let databases = self.names.get(SAME_ROLE[0]).filter(|_| is_same_role);
        let mut rules = Vec::from_iter(databases.into_iter().flatten().map(|database| {
            let members = self
                .names
                .get(&format!("+{database}"))
                .into_iter()
                .flatten();
            let users = members.cloned().map(Name::Exactly);
            let is_listed = |it: &Name| rule.users.contains(&Name::All) || rule.users.contains(it);
            Rule {
                databases: vec![Name::Exactly(database.clone())],
                users: users.filter(is_listed).collect(),
                ..rule.clone()
            }
        }));
        rules.push(rule);
        rules
    }

    fn databases(&self, item: &str) -> Vec<Name> {
        match item {
            "replication" => vec![Name::Replication],
            "sameuser" => vec![Name::SameUser],
            _ if SAME_ROLE.contains(&item) && self.names.contains_key(SAME_ROLE[0]) => Vec::new(),
            _ if SAME_ROLE.contains(&item) => vec![Name::Unknown],
            _ if item.starts_with('+') => vec![Name::Exactly(hba::name(item))],
            _ => self.users(item),
        }
    }

    fn users(&self, item: &str) -> Vec<Name> {
        match self.names.get(&key(item)) {
            _ if item == "all" => vec![Name::All],
            _ if !is_indirect(item) || SAME_ROLE.contains(&item) => {
                vec![Name::Exactly(hba::name(item))]
            }
            Some(names) => names.iter().cloned().map(Name::Exactly).collect(),
            None => vec![Name::Unknown],
        }
    }

    fn networks(&self, address: &str, mask: Option<IpAddr>) -> Option<Vec<Network>> {
        let parsed = |texts: [&str; 2]| texts.map(Network::parse).into_iter().collect();
        let loopback: Vec<Network> = parsed(["127.0.0.1", "::1"])?;
        let single = |all: &[IpAddr]| Vec::from_iter(all.iter().copied().map(Network::from));
        match (address, mask) {
            ("all", _) => parsed(["0.0.0.0/0", "::/0"]),
            ("localhost", _) => Some(loopback),
            ("samehost", _) => Some([loopback, single(&own_addresses().ok()?)].concat()),
            ("samenet", _) => own_networks().ok(),
            (_, Some(mask)) => Some(vec![Network::with_mask(address.parse().ok()?, mask)?]),
            (_, None) => match Network::parse(address) {
                Some(network) => Some(vec![network]),
                None => Some(single(self.addresses.get(address)?)),
            },
        }
    }
}

/// The key of a group or a pattern in [`Listing::names`].
fn key(item: &str) -> String {
    match SAME_ROLE.contains(&item) {
        true => SAME_ROLE[0].to_owned(),
        false => hba::name(item),
    }
}
