//! Decides which clients the router must refuse, because the server would refuse their address and sees only the router's.

use std::net::IpAddr;

use howdah_config::Config;
use howdah_member::routing::is_loopback_name;
use howdah_support::listen::own_addresses;

use super::{Listing, Login, Method, Name, Rule, Transport, deciding, evades};

/// Why the router refuses a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Denial {
    NoRule,
    /// This line rejects the client.
    Rejected(usize),
    /// This line rejects some roles of the address, and encryption hides the client's.
    MayBeRejected(usize),
    /// This line may concern the client, and the server has not expanded it yet.
    Pending(usize),
    /// The server would apply this line, which is for the router's address and asks for less.
    Borrowed(usize),
}

/// A member's rules, and the place of its router among them.
#[derive(Debug, Clone, Default)]
pub struct RoutedAccess {
    pub rules: Vec<Rule>,
    /// This host's addresses, without loopback.
    pub own: Vec<IpAddr>,
    /// The server listens on loopback alone. Its clients are meant to use the router, so no rule has to name them.
    pub is_on_loopback: bool,
    /// The role with which the members replicate.
    pub replication_role: Option<String>,
}

impl RoutedAccess {
    #[must_use]
    pub fn new(config: &Config, listing: &Listing) -> RoutedAccess {
        RoutedAccess {
            rules: listing.rules(),
            own: own_addresses().unwrap_or_default(),
            is_on_loopback: RoutedAccess::is_on_loopback(config),
            replication_role: config
                .postgresql
                .authentication
                .replication
                .username
                .clone(),
        }
    }

    /// Whether this member's server listens on loopback alone.
    #[must_use]
    pub fn is_on_loopback(config: &Config) -> bool {
        (config.postgresql.listen.addresses.iter()).all(|it| is_loopback_name(it))
    }

    /// Whether every rule treats the client like the router, so that the server's own answer is the right one.
    #[must_use]
    pub fn is_like_router(&self, client: IpAddr) -> bool {
        self.rules.iter().all(|rule| {
            let (covers, mut own) = (rule.covers(client), self.own.iter());
            match self.own.is_empty() {
                true => covers == Some(true) && !rule.rejects(),
                false => covers.is_some() && own.all(|it| rule.covers(*it) == covers),
            }
        })
    }

    /// A client on this host could connect from the router's address anyway.
    fn needs_no_rule(&self, client: IpAddr) -> bool {
        self.is_on_loopback || client.is_loopback() || self.own.contains(&client)
    }

    /// Encryption hides the `login`. Then the first rule for the client's address decides.
    #[must_use]
    pub fn denial(
        &self,
        client: IpAddr,
        transport: Transport,
        login: Option<&Login>,
    ) -> Option<Denial> {
        if self.is_like_router(client) {
            return None;
        }
        let is_hidden = login.is_none();
        let mut needs_no_rule = self.needs_no_rule(client);
        let mut left_to_server = Vec::<&Rule>::new();
        for rule in self.rules.iter().filter(|it| it.takes(transport)) {
            let matches = [
                rule.covers(client),
                login.map_or(Some(true), |it| rule.names(it)),
            ];
            if matches.contains(&Some(false)) || rule.databases.is_empty() || rule.users.is_empty()
            {
                continue;
            }
            let is_partial = is_hidden && !rule.is_for_everybody();
            let covers_router = rule.covers_any(&self.own);
            match rule.method {
                // No client has that certificate, so the rule must not open the router to every address.
                Method::MembersCertificate => {}
                _ if rule.is_pending && matches.contains(&None) && !needs_no_rule => {
                    return Some(Denial::Pending(rule.line));
                }
                Method::Reject if matches.contains(&None) => {}
                // The server applies this rule itself, and sees the role.
                Method::Reject if covers_router && (is_partial || needs_no_rule) => {
                    left_to_server.push(rule)
                }
                Method::Reject if is_partial => return Some(Denial::MayBeRejected(rule.line)),
                Method::Reject => return Some(Denial::Rejected(rule.line)),
                _ if !needs_no_rule && left_to_server.iter().any(|it| it.lists_all_of(rule)) => {}
                // Most files begin with such a rule for all addresses, which must not undo each `reject` after it.
                _ if is_hidden && covers_router && self.is_for_members(rule) => {
                    needs_no_rule = true;
                }
                _ => return None,
            }
        }
        (!needs_no_rule).then_some(Denial::NoRule)
    }

    pub(super) fn is_for_members(&self, rule: &Rule) -> bool {
        let role = self.replication_role.clone().map(Name::Exactly);
        rule.is_only_for_replication() && rule.users == role.as_slice()
    }

    /// Refuses an unencrypted login that the server would admit more easily from `seen_as`, such as by a member's `trust`.
    #[must_use]
    pub fn borrowing(&self, client: IpAddr, seen_as: IpAddr, login: &Login) -> Option<Denial> {
        if self.needs_no_rule(client) {
            return None;
        }
        let rule_for = |address| deciding(&self.rules, address, Transport::Plain, login);
        let borrowed = rule_for(seen_as)?;
        evades(rule_for(client), borrowed).then_some(Denial::Borrowed(borrowed.line))
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    const CLIENT: &str = "10.0.7.7";

    pub(in crate::access) fn access(text: &str) -> RoutedAccess {
        RoutedAccess {
            rules: Listing::of_text(&text.replace("; ", "\n")).rules(),
            own: vec!["10.0.0.1".parse().unwrap()],
            is_on_loopback: false,
            replication_role: Some("replicator".to_owned()),
        }
    }

    fn login() -> Login {
        Login {
            user: "app".to_owned(),
            database: "shop".to_owned(),
            is_replication: false,
        }
    }

    #[test]
    fn a_client_is_refused_as_the_server_would_refuse_its_address() {
        use Denial::{MayBeRejected, NoRule, Pending, Rejected};
        let all = "host all all all md5";
        #[rustfmt::skip]
        let cases = [
            (all.to_owned(), None, None),
            (format!("host all app 10.0.7.0/24 reject; {all}"), Some(Rejected(1)), Some(MayBeRejected(1))),
            (format!("hostnossl all all 10.0.7.7 255.255.255.255 reject; {all}"), Some(Rejected(1)), None),
            (format!("host all postgres 10.0.7.7/32 reject; {all}"), None, Some(MayBeRejected(1))),
            (format!("host all admin 10.0.0.0/8 reject; host all all 10.0.7.7/32 md5; {all}"), None, None),
            (format!("host all all .example.com md5; host all all 10.0.7.0/24 reject; {all}"), None, None),
            (format!("host shop app 10.0.0.0/8 md5; host all all 10.0.7.7/32 reject; {all}"), None, None),
            (format!("host replication copier all md5; host all all 10.0.7.7/32 reject; {all}"), Some(Rejected(2)), None),
            (format!("host replication replicator all md5; host all all 10.0.7.7/32 reject; {all}"), Some(Rejected(2)), Some(Rejected(2))),
            (format!("include more.conf; {all}"), Some(Pending(1)), Some(Pending(1))),
            (format!("host all all 10.0.0.0/8 md5; host all all app.example.com md5; {all}"), None, None),
            ("host all all 10.0.0.0/24 md5".to_owned(), Some(NoRule), Some(NoRule)),
            ("host all all 10.0.0.0/24 md5; host all all all reject".to_owned(), Some(Rejected(2)), Some(Rejected(2))),
            ("hostssl all postgres all cert map=howdah_certificates; host all postgres all reject; host all all 10.0.0.1/32 md5".to_owned(), Some(NoRule), Some(NoRule)),
            ("host replication replicator all reject; host replication replicator all md5; host all all 10.0.0.1/32 md5".to_owned(), Some(NoRule), Some(NoRule)),
            (r#"host all all 10.0.0.1/32 md5; host all "all" 10.0.7.7/32 md5"#.to_owned(), Some(NoRule), None),
        ];
        for (text, plain, tls) in cases {
            let (access, client) = (access(&text), CLIENT.parse().unwrap());
            let found = [
                access.denial(client, Transport::Plain, Some(&login())),
                access.denial(client, Transport::Tls, None),
            ];
            assert_eq!(found, [plain, tls], "{text}");
        }
    }

    #[test]
    fn this_host_and_the_clients_of_a_server_on_loopback_need_no_rule() {
        let mut access = access("host all all 10.0.0.1/32 md5; host all all all reject");
        let denial = |access: &RoutedAccess, client: &str| {
            access.denial(client.parse().unwrap(), Transport::Tls, None)
        };
        assert_eq!(denial(&access, "127.0.0.1"), None);
        assert_eq!(denial(&access, CLIENT), Some(Denial::Rejected(2)));
        access.is_on_loopback = true;
        assert_eq!(denial(&access, CLIENT), None);
    }

    #[test]
    fn a_client_does_not_borrow_the_trust_of_a_member() {
        let borrowing = |text: &str| {
            let access = access(&format!("{text}; host all all all md5"));
            access.borrowing(CLIENT.parse().unwrap(), access.own[0], &login())
        };
        let borrowed = Some(Denial::Borrowed(1));
        assert_eq!(borrowing("host all app 10.0.0.0/24 trust"), borrowed);
        assert_eq!(borrowing("host all cron 10.0.0.0/24 trust"), None);
        assert_eq!(borrowing("host all app 10.0.0.0/8 trust"), None);
        assert_eq!(borrowing("host all app 10.0.7.7/32 trust"), None);
        assert_eq!(borrowing("host all app 10.0.0.1/32 scram-sha-256"), None);
    }
}
