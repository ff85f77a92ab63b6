//! Refuses the clients whose address pg_hba.conf would refuse.

use std::net::IpAddr;

use howdah_postgres::access::{Denial, Login, Method, Transport};

use super::*;

/// A client that retries must not fill the log.
const REJECTION_LOG_INTERVAL: Duration = Duration::from_secs(1);

impl Forwarder {
    /// The address of a session's client, unless the pooler has judged it already.
    fn judged_client(&self, key: Key) -> Option<IpAddr> {
        let session = self.sessions.peek(key).filter(|it| !it.is_pooled())?;
        Some(session.peer?.ip().to_canonical())
    }

    /// Judges a client's first packet. Returns `false` if the client has been refused, or has to send another packet.
    pub(super) fn passes_rules(&mut self, key: Key) -> bool {
        let (client, rules) = (self.judged_client(key), self.counters.client_rules.get());
        let Some(((client, rules), session)) = client.zip(rules).zip(self.sessions.get(key)) else {
            return true;
        };
        let access = &rules.access;
        if access.is_like_router(client) {
            return true;
        }
        let opening = protocol::opening(&session.unanswered);
        let login = protocol::login(&session.unanswered);
        let transport = match opening {
            Opening::Startup => Transport::Plain,
            Opening::AsksGssapi => Transport::Gssapi,
            _ => Transport::Tls,
        };
        let denial = access.denial(client, transport, login.as_ref());
        // With `sslmode=prefer`, a client whom the server refuses with TLS tries again without.
        let may_fall_back = matches!(denial, Some(Denial::NoRule | Denial::Rejected(_)))
            && access.denial(client, Transport::Plain, None).is_none();
        let gss = Method::Other("gss".to_owned());
        let uses_gssapi =
            (access.rules.iter()).any(|it| it.method == gss || it.gssapi && !it.plain);
        // If the server declined, the login that follows would pass the router unseen.
        let declines = match opening {
            Opening::AsksTls => rules.has_tls.or(self.speaks_tls) == Some(false) || may_fall_back,
            Opening::AsksGssapi => !uses_gssapi || denial.is_some(),
            _ => false,
        };
        if declines {
            session.unanswered = Vec::new();
            if session.client.send(b"N").is_err() {
                self.end(key, CloseReason::Broken);
            }
        } else if let Some(denial) = denial {
            self.deny(key, client, login.as_ref(), denial);
        }
        !declines && denial.is_none()
    }

    /// Refuses an unencrypted login that the server, which sees the address `seen_as`, would admit too easily. Returns whether it did.
    pub(super) fn refuses_borrowed_rule(&mut self, key: Key, seen_as: IpAddr) -> bool {
        let found = (|| {
            let (client, rules) = (self.judged_client(key)?, self.counters.client_rules.get()?);
            let login = protocol::login(&self.sessions.peek(key)?.unanswered)?;
            let denial = rules.access.borrowing(client, seen_as, &login)?;
            Some((client, login, denial))
        })();
        let Some((client, login, denial)) = found else {
            return false;
        };
        self.leave_server(key);
        self.deny(key, client, Some(&login), denial);
        true
    }

    fn deny(&mut self, key: Key, client: IpAddr, login: Option<&Login>, denial: Denial) {
        let now = clock::now();
        if (self.rejection_logged).is_none_or(|at| now.since(at) >= REJECTION_LOG_INTERVAL) {
            self.rejection_logged = Some(now);
            tracing::warn!("{}", explanation(client, login, denial));
        }
        self.refuse(key, Refusal::Rejected);
    }
}

fn explanation(client: IpAddr, login: Option<&Login>, denial: Denial) -> String {
    let whom = match login {
        Some(it) => format!(" (role {:?}, database {:?})", it.user, it.database),
        None => " whose role TLS hides".to_owned(),
    };
    let reason = match denial {
        Denial::Rejected(line) | Denial::MayBeRejected(line) => {
            format!("line {line} of pg_hba.conf rejects that address")
        }
        Denial::Borrowed(line) => format!(
            "PostgreSQL would apply line {line} of pg_hba.conf, which is for this member's address and has another method than the client's rule; give both the same method"
        ),
        Denial::Pending(line) => format!(
            "only PostgreSQL can tell whom line {line} of pg_hba.conf admits, and it has not answered on this member yet; use another member until it runs"
        ),
        Denial::NoRule => {
            let kind = if login.is_some() { "host" } else { "hostssl" };
            let database = match login {
                Some(it) if it.is_replication => "replication",
                _ => "all",
            };
            let network = howdah_support::network::Network::from(client);
            format!(
                "no rule of pg_hba.conf admits it from that address; to admit it, add `{kind} {database} all {network} scram-sha-256` to postgresql.pg_hba"
            )
        }
    };
    format!("refused a client at {client}{whom}, because {reason}")
}
