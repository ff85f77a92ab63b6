//! Secrets that only root can read. A container that starts as root reads them before it drops its privileges, as the image `postgres` does.

use std::path::Path;

use super::env::{self, Environment};
use super::{official, variables};

/// The secret variables whose `_FILE` this process can read but the unprivileged user cannot, with their values.
#[must_use]
pub fn root_only_secrets(
    environment: &dyn Environment,
    successor_may_read: &dyn Fn(&Path) -> bool,
) -> Vec<(String, String)> {
    let ours = variables::table().iter().filter(|row| row.secret);
    let names = ours
        .map(|row| row.name.clone())
        .chain(official::FILE_VARIABLES.map(str::to_owned));
    let given = environment.variables();
    names
        .filter(|name| !given.contains_key(name))
        .filter_map(|name| {
            let path = Path::new(given.get(&format!("{name}_FILE"))?);
            if successor_may_read(path) {
                return None;
            }
            let text = environment.read(path).ok()?;
            Some((name, env::line_of(&text).to_owned()))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::FakeEnvironment;

    #[test]
    fn what_the_successor_cannot_read_is_handed_on() {
        let variables = [
            ("PATRONI_SUPERUSER_PASSWORD_FILE", "/run/hidden"),
            ("PATRONI_REPLICATION_PASSWORD_FILE", "/run/open"),
            ("POSTGRES_USER_FILE", "/run/hidden"),
            ("POSTGRES_DB_FILE", "/run/absent"),
        ];
        let mut environment = FakeEnvironment::new(&variables);
        for path in ["/run/hidden", "/run/open"] {
            environment.files.insert(path.into(), "text\r\n".to_owned());
        }
        let found = root_only_secrets(&environment, &|path| path == Path::new("/run/open"));
        let text = |name: &str| (name.to_owned(), "text".to_owned());
        assert_eq!(
            found,
            [text("PATRONI_SUPERUSER_PASSWORD"), text("POSTGRES_USER")]
        );
    }
}
