//! The rules of pg_hba.conf, for the router and the pooler, behind which PostgreSQL cannot see a client's address.
//!
//! The server lists the rules and expands their groups and patterns (`listing`). Only the comparison with an address is done here, because no
//! server can be asked about an address from which nobody has connected to it. `tests/loopback/agent/judged/access.rs` compares the result with the server's.

pub mod gaps;
mod listing;
mod routed;

use std::net::IpAddr;

use howdah_support::network::Network;

pub(crate) use self::listing::Row;
pub use self::listing::{Listing, hosts};
pub use self::routed::{Denial, RoutedAccess};

/// What a startup packet asks for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Login {
    pub user: String,
    pub database: String,
    /// Physical replication. Logical replication matches the rules for its database.
    pub is_replication: bool,
}

/// The encryption of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    Plain,
    Tls,
    Gssapi,
}

/// The clients that a rule's address matches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hosts {
    All,
    ThisOne,
    Some,
}

/// An item of a rule's list of databases or roles.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Name {
    All,
    Replication,
    SameUser,
    Exactly(String),
    /// A group, a pattern or a file that the server has not expanded yet.
    Unknown,
}

/// What a rule asks of a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Method {
    Reject,
    Trust,
    /// The role's password in PostgreSQL.
    Password,
    Certificate,
    /// A certificate that only the members of the production mode have.
    MembersCertificate,
    /// Such as `ldap` or `ident`.
    Other(String),
}

/// A line of pg_hba.conf for connections over TCP.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rule {
    /// The line's number, counted from 1.
    pub line: usize,
    /// Whether it matches connections without encryption, with TLS, and with GSSAPI encryption.
    pub plain: bool,
    pub tls: bool,
    pub gssapi: bool,
    pub databases: Vec<Name>,
    pub users: Vec<Name>,
    /// The lists depend on the roles and databases that exist at present.
    pub is_expanded: bool,
    pub from: Hosts,
    /// The addresses, or `None` if they cannot be listed, as for `.example.com`.
    pub networks: Option<Vec<Network>>,
    /// The rule names a host. PostgreSQL also requires a reverse lookup to agree, so it may match fewer addresses than `networks`.
    pub names_host: bool,
    /// The server has yet to say what the rule stands for, so nobody is admitted whom it might concern.
    pub is_pending: bool,
    pub method: Method,
}

impl Rule {
    #[must_use]
    pub fn rejects(&self) -> bool {
        self.method == Method::Reject
    }

    #[must_use]
    pub fn is_for_everybody(&self) -> bool {
        self.databases.contains(&Name::All) && self.users.contains(&Name::All)
    }

    #[must_use]
    pub fn is_only_for_replication(&self) -> bool {
        self.databases == [Name::Replication]
    }

    /// Whether the rule matches this address, if that can be told.
    #[must_use]
    pub fn covers(&self, address: IpAddr) -> Option<bool> {
        let networks = self.networks.as_ref()?;
        Some(networks.iter().any(|it| it.contains(address)))
    }

    #[must_use]
    pub fn covers_any(&self, addresses: &[IpAddr]) -> bool {
        addresses.iter().any(|it| self.covers(*it) == Some(true))
    }

    /// Whether this rule lists every role and database that `other` lists.
    fn lists_all_of(&self, other: &Rule) -> bool {
        let has = |list: &[Name], it: &Name| match it {
            Name::Replication => list.contains(it),
            _ => list.contains(&Name::All) || *it != Name::Unknown && list.contains(it),
        };
        other.databases.iter().all(|it| has(&self.databases, it))
            && other.users.iter().all(|it| has(&self.users, it))
    }

    fn takes(&self, transport: Transport) -> bool {
        match transport {
            Transport::Plain => self.plain,
            Transport::Tls => self.tls,
            Transport::Gssapi => self.gssapi,
        }
    }

    /// Whether the rule is for this role and database, if that can be told.
    fn names(&self, login: &Login) -> Option<bool> {
        let has = |list: &[Name], name: &str| {
            let is_listed = list.iter().any(|it| match it {
                Name::All => true,
                Name::SameUser => name == login.user,
                Name::Exactly(listed) => listed == name,
                Name::Replication | Name::Unknown => false,
            });
            (is_listed || !list.contains(&Name::Unknown)).then_some(is_listed)
        };
        let database = match login.is_replication {
            true => Some(self.databases.contains(&Name::Replication)),
            false => has(&self.databases, &login.database),
        };
        match [database, has(&self.users, &login.user)] {
            both if both.contains(&Some(false)) => Some(false),
            [database, user] => database.and(user),
        }
    }
}

/// The rule by which PostgreSQL decides this login: the first that may admit it, or that is known to reject it.
fn deciding<'a>(
    rules: impl IntoIterator<Item = &'a Rule>,
    address: IpAddr,
    transport: Transport,
    login: &Login,
) -> Option<&'a Rule> {
    let mut rules = rules.into_iter().filter(|it| it.takes(transport));
    rules.find(|it| match [it.covers(address), it.names(login)] {
        both if both.contains(&Some(false)) => false,
        both => !it.rejects() || !both.contains(&None),
    })
}

/// Whether a client would get around `own`, the rule for its address, if PostgreSQL applied `borrowed`, the rule for the router's.
fn evades(own: Option<&Rule>, borrowed: &Rule) -> bool {
    let is_met = |it: &Rule| it.method == Method::Trust || it.method == borrowed.method;
    !borrowed.rejects() && !own.is_some_and(is_met)
}
