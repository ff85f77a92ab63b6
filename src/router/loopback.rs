//! Decides whether clients of other machines may match the loopback rules of this member's pg_hba.conf.
//!
//! A server that listens on loopback alone is meant to be reached through the router, and its rules name no other address. That is safe only while
//! each of them asks for a password. The server keeps its previous rules until a reload succeeds, so the agent confirms that for a changed file.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use howdah_config::Config;
use howdah_config::hba::{self, HostRule};
use howdah_core::mutex::lock;
use howdah_core::types::Moment;
use howdah_postgres::access::{Hosts, RoutedAccess, hosts};
use howdah_support::clock;

use crate::hba::Files;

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
        let (mut is_open, mut unsuited_start) = (false, None);
        while RoutedAccess::is_on_loopback(&config) {
            let until = clock::now() + VALIDITY;
            is_open = match Files::fetch(&config).await {
                Some(files) if suit_remote_clients(&files.rules) => {
                    // A new `hba_file` may name an old file that the server has never read.
                    let is_from_start = files.changed_at <= files.started_at
                        && unsuited_start != Some(files.started_at);
                    // Between two files that suit, it does not matter which is in force.
                    is_open || is_from_start || files.is_confirmed()
                }
                Some(files) => {
                    unsuited_start = Some(files.started_at);
                    false
                }
                None => false,
            };
            *lock(&self.0) = is_open.then_some((config.postgresql.listen.port, until));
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
        let Some(HostRule {
            databases,
            users,
            address,
            mask,
            method,
            ..
        }) = HostRule::of(&fields)
        else {
            return false;
        };
        match hosts(address, mask) {
            Hosts::All if method == "reject" => {}
            _ if !PASSWORD_METHODS.contains(&method) => return false,
            Hosts::Some => has_other_hosts = true,
            Hosts::ThisOne | Hosts::All => admits_everybody |= databases == "all" && users == "all",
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
