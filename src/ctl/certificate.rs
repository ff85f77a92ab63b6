//! `certificate`: what a client needs to verify the servers of a cluster in the production mode, and to reach them.

mod strings;

use clap::{Args, ValueEnum};
use howdah_config::HostPort;
use howdah_config::production::TlsFile;

use super::{Done, Session, error, settings};
use strings::{Destination, Driver};

#[derive(Debug, Args)]
pub(super) struct Certificate {
    /// The family of drivers that is to read the connection string.
    #[arg(long, value_enum, default_value_t)]
    driver: Driver,
    /// Where the connection string leads.
    #[arg(long, value_enum, default_value_t)]
    to: Port,
    /// Print how to run a router beside the application, and the string that leads through it.
    #[arg(long)]
    router: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
enum Port {
    /// The primary, through the router.
    #[default]
    Primary,
    /// A replica, through the router.
    Replica,
    /// The primary, through the pooler, which keeps no session state.
    Pooler,
}

impl Session<'_> {
    /// Prints the authorities on standard output, so that they can be redirected to a file, and the connection string on standard error.
    pub(super) fn certificate(&mut self, arguments: &Certificate) -> Done {
        let config = settings::load(&self.arguments, None, self.environment)?;
        let Some(production) = &config.production else {
            return error(
                "this cluster has no certificate authority of its own: it needs PATRONI_MEMBERS and PATRONI_SECRET_FILE",
            );
        };
        let (listener, variable) = match arguments.to {
            Port::Primary => (&config.router.listen, "PATRONI_ROUTER_LISTEN"),
            Port::Replica => (
                &config.router.replica_listen,
                "PATRONI_ROUTER_REPLICA_LISTEN",
            ),
            Port::Pooler => (&config.pooler.listen, "PATRONI_POOLER_LISTEN"),
        };
        let port = match (arguments.router, arguments.to) {
            (false, _) => listener.as_ref().and_then(|it| it.port),
            (true, Port::Primary) => Some(5000),
            (true, Port::Replica) => Some(5001),
            (true, Port::Pooler) => {
                return error(
                    "a router without the secret runs no pooler: leave out --router or --to pooler",
                );
            }
        };
        if port.is_none() && !(arguments.to == Port::Primary && arguments.driver.takes_hosts()) {
            return error(format!(
                "this connection string needs a port that is turned off: set {variable}"
            ));
        }
        let path = production.path(TlsFile::ServerAuthorities);
        match std::fs::read_to_string(&path) {
            Ok(authorities) => self.screen.exact_line(authorities.trim_end())?,
            Err(cause) => return error(format!("cannot read {}: {cause}", path.display())),
        }
        let application = config.bootstrap.application.as_ref();
        let (user, database) =
            application.map_or(("USER", "DATABASE"), |it| (&it.username, &it.database));
        let local = ["localhost".to_owned()];
        if arguments.router {
            self.screen
                .complain("Run a router on the application's host:");
            self.screen.complain(&router_command(
                &production.members,
                config.restapi.connect_address.port,
            ));
            if production.own_certificate.is_some() {
                self.screen.complain("Your certificate must name localhost. Otherwise use a name that it has, and let that resolve to 127.0.0.1 there.");
            }
        }
        let destination = Destination {
            is_beside: arguments.router,
            hosts: if arguments.router {
                &local
            } else {
                &production.members
            },
            port: port.unwrap_or(config.postgresql.listen.port),
            user,
            database,
            is_direct: port.is_none(),
            is_pooled: arguments.to == Port::Pooler,
        };
        self.screen
            .complain("Save the certificate as root.crt and connect with:");
        for line in arguments.driver.strings(&destination) {
            self.screen.complain(&line);
        }
        for line in arguments.driver.advice(&destination) {
            self.screen.complain(line);
        }
        Ok(())
    }
}

/// The router listens on loopback alone, because PostgreSQL would see any other client under this host's address.
fn router_command(hosts: &[String], port: Option<u16>) -> String {
    let members = match port {
        None | Some(8008) => format!("PATRONI_MEMBERS={}", hosts.join(",")),
        Some(_) => {
            let all: Vec<String> = hosts
                .iter()
                .cloned()
                .map(|host| HostPort { host, port }.to_string())
                .collect();
            format!("PATRONI_ROUTER_MEMBERS={}", all.join(","))
        }
    };
    format!(
        "docker run -d --name db-router --network host --restart unless-stopped -e {members} \
         -e PATRONI_ROUTER_LISTEN=127.0.0.1:5000 -e PATRONI_ROUTER_REPLICA_LISTEN=127.0.0.1:5001 howdah howdah router"
    )
}
