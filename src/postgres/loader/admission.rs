//! Lets the loading role in where pg_hba.conf admits only certain roles. The rule is at the top of the file for the time of the load, and asks for a
//! password that only the loader knows.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use howdah_support::clock;

use crate::files::write::place_bytes;
use crate::sql::{Session, Target};
use crate::{LocalHost, Settings};

/// The end of the rule's line. It also identifies a rule that a killed agent has left.
const COMMENT: &str = " # for the time of patronictl extract\n";

/// How long the server may take to read the file again.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(30);
const RELOAD_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The rule, if one was needed. It is removed when this is dropped.
#[derive(Default)]
pub(super) struct Admission(Option<(Settings, PathBuf)>);

impl Admission {
    /// Makes sure that `role` can log in with the credentials of `login`. `session` is the superuser's.
    pub(super) async fn ensure(
        &mut self,
        session: &Session,
        login: &Settings,
        role: &str,
        database: &str,
    ) -> anyhow::Result<()> {
        if refusal(login, database).await?.is_none() {
            return Ok(());
        }
        // The method `md5` takes passwords of either form.
        let rule = match login.local_host() {
            LocalHost::Tcp(_) => format!("host all {role} all md5"),
            LocalHost::Socket(_) | LocalHost::DefaultSocket => format!("local all {role} md5"),
        };
        let file: String = session.query_one("SHOW hba_file", &[]).await?.get(0);
        let written = fs::canonicalize(&file)
            .map_err(Into::into)
            .and_then(|file| {
                put_first(login, &file, &format!("{rule}{COMMENT}"))?;
                anyhow::Ok(file)
            });
        let file = written.with_context(|| {
            format!(
                "{file} admits no new role from this host and cannot be changed: add the rule `{}` to it",
                rule.replace(role, "all")
            )
        })?;
        self.0 = Some((login.clone(), file));
        session
            .execute("SELECT pg_catalog.pg_reload_conf()")
            .await?;
        let until = clock::now() + RELOAD_TIMEOUT;
        while let Some(refusal) = refusal(login, database).await? {
            if clock::now() > until {
                bail!(
                    "the role {role} cannot log in, although pg_hba.conf has a rule for it: {refusal}"
                );
            }
            tokio::time::sleep(RELOAD_POLL_INTERVAL).await;
        }
        Ok(())
    }
}

impl Drop for Admission {
    /// The server needs no reload, because the role is gone.
    fn drop(&mut self) {
        if let Some((settings, file)) = &self.0
            && let Err(error) = put_first(settings, file, "")
        {
            tracing::warn!("a rule for a role that is gone stays in pg_hba.conf: {error:#}");
        }
    }
}

/// Returns why the server refuses the login, or `None` if it does not.
async fn refusal(login: &Settings, database: &str) -> anyhow::Result<Option<String>> {
    match Target::local(login).database(database).connect().await {
        // PostgreSQL's programs do not try a second address.
        Ok(session) => Ok(session.refused().map(ToString::to_string)),
        Err(error) if error.is_refusal() => Ok(Some(error.to_string())),
        Err(error) => Err(error)
            .with_context(|| format!("connect to the database {database} as an ordinary role")),
    }
}

/// Replaces the rules of earlier calls with `line`.
fn put_first(settings: &Settings, file: &Path, line: &str) -> anyhow::Result<()> {
    let before = fs::read(file)?;
    let lines = before.split_inclusive(|byte| *byte == b'\n');
    let kept = lines.filter(|it| !it.ends_with(COMMENT.as_bytes()));
    let after: Vec<u8> = line.bytes().chain(kept.flatten().copied()).collect();
    place_bytes(settings, file, &after)?;
    Ok(())
}
