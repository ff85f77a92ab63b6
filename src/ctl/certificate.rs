//! `certificate`: what a client needs to verify the servers of a cluster in the production mode.

use super::{Done, Session, error, settings};
use crate::config::HostPort;
use crate::config::production::TlsFile;

impl Session<'_> {
    /// Prints the authorities on standard output, so that they can be redirected to a file, and the connection string on standard error.
    pub(super) fn certificate(&mut self) -> Done {
        let config = settings::load(&self.arguments, None, self.environment)?;
        let Some(production) = &config.production else {
            return error(
                "this cluster has no certificate authority of its own: it needs PATRONI_MEMBERS and PATRONI_SECRET_FILE",
            );
        };
        let path = production.path(TlsFile::ServerAuthorities);
        match std::fs::read_to_string(&path) {
            Ok(authorities) => self.screen.exact_line(authorities.trim_end())?,
            Err(cause) => return error(format!("cannot read {}: {cause}", path.display())),
        }
        let listener = config
            .pooler
            .listen
            .as_ref()
            .or(config.router.listen.as_ref());
        let port = listener
            .and_then(|it| it.port)
            .or(Some(config.postgresql.listen.port));
        let hosts = production.members.iter().cloned();
        let hosts: Vec<_> = hosts
            .map(|host| HostPort { host, port }.to_string())
            .collect();
        let mut options = "sslmode=verify-full&sslrootcert=root.crt&connect_timeout=5".to_owned();
        if listener.is_none() {
            options.push_str("&target_session_attrs=read-write");
        }
        let application = config.bootstrap.application.as_ref();
        let (user, database) =
            application.map_or(("USER", "DATABASE"), |it| (&it.username, &it.database));
        self.screen
            .complain("Save the certificate as root.crt and connect with:");
        self.screen.complain(&format!(
            "postgresql://{user}@{}/{database}?{options}",
            hosts.join(",")
        ));
        Ok(())
    }
}
