//! Decides whether clients of other machines may match the loopback rules of this member's pg_hba.conf.
//!
//! A server that listens on loopback alone is meant to be reached through the router, and its rules name no other address. That is safe only while
//! each of them asks for a password.

use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use super::routing::is_loopback_name;
use crate::clients::hba::{self, Files, Hosts};
use crate::clock;
use crate::config::Config;
use crate::mutex::lock;
use crate::types::Moment;

const READ_INTERVAL: Duration = Duration::from_millis(250);
/// How long a reading counts, in case the next one hangs.
const VALIDITY: Duration = Duration::from_secs(5);
const PASSWORD_METHODS: [&str; 5] = ["scram-sha-256", "md5", "password", "ldap", "radius"];

/// The port of the server whose loopback rules are open to all clients, and until when.
#[derive(Debug, Default, Clone)]
pub(super) struct Loopback(Arc<Mutex<Option<(u16, Moment)>>>);

impl Loopback {
    pub(super) fn is_open(&self, port: u16) -> bool {
        lock(&self.0).is_some_and(|(own, until)| own == port && clock::now() < until)
    }

    /// Follows the member's rules. Returns at once if its server has another address.
    pub(super) async fn watch(self, config: Arc<Config>) {
        let listen = &config.postgresql.listen;
        if !listen.addresses.iter().all(|it| is_loopback_name(it)) {
            return;
        }
        loop {
            let (member, until) = (Arc::clone(&config), clock::now() + VALIDITY);
            let files = tokio::task::spawn_blocking(move || Files::read(&member)).await;
            let is_open = files
                .ok()
                .flatten()
                .is_some_and(|it| suit_remote_clients(&it.rules));
            *lock(&self.0) = is_open.then_some((listen.port, until));
            tokio::time::sleep(READ_INTERVAL).await;
        }
    }
}

/// Whether a client that arrives from loopback needs a password, and loses no rule that would admit it from the host's address.
fn suit_remote_clients(rules: &str) -> bool {
    let (mut admits_everybody, mut has_other_hosts) = (false, false);
    for (_, fields) in hba::lines(rules) {
        if fields.first().is_none_or(|kind| kind == "local") {
            continue;
        }
        // An included file may have any rule.
        let [_, database, user, address, rest @ ..] = &fields[..] else {
            return false;
        };
        let mask = rest.first().and_then(|it| it.parse::<IpAddr>().ok());
        let method = rest
            .get(usize::from(mask.is_some()))
            .map_or("", String::as_str);
        match hba::hosts(address, mask) {
            Hosts::All if method == "reject" => {}
            _ if !PASSWORD_METHODS.contains(&method) => return false,
            Hosts::Some => has_other_hosts = true,
            Hosts::ThisOne | Hosts::All => admits_everybody |= database == "all" && user == "all",
        }
    }
    admits_everybody || !has_other_hosts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_rule_must_ask_for_a_password() {
        let own =
            "local all all trust\nhost app app 127.0.0.1 255.255.255.255 scram-sha-256 # trust\n";
        for (more, suits) in [
            ("", true),
            ("host all all all reject", true),
            (
                "host all all 10.0.0.0/8 md5\nhost all all localhost md5",
                true,
            ),
            ("host all all 10.0.0.0/8 md5", false),
            ("host replication all ::1/128 trust", false),
            ("host all all samenet \\\n ident", false),
            ("include more.conf", false),
        ] {
            assert_eq!(
                suit_remote_clients(&format!("{own}{more}")),
                suits,
                "{more}"
            );
        }
    }
}
