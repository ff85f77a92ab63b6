//! Applies the declared roles and databases to a server, or compares them with it (docs/roles.md).
//!
//! One walk over the entries serves every [`Occasion`], so what `check` names and what `patronictl apply` shows is what would be run.

mod catalog;
mod databases;
mod memory;
mod record;
pub mod restore;
mod roles;
mod turn;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use howdah_config::declared::Declared;
use serde::{Deserialize, Serialize};

use super::Settings;
use super::sql::{Session, SqlError, Target};
use crate::creation::bootstrap::suppress_logging;
use catalog::Catalog;
use memory::Keys;
use record::DeclaredRecord;

pub use memory::{List, Memory};

/// The time for one statement. A commit may wait for a standby, and an extension's script may be long.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(600);

/// Limits the wait for locks, and keeps a verifier out of `pg_stat_activity`.
const SESSION_SQL: &str = "SET lock_timeout = '10s'; SET track_activities = off";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Occasion {
    /// A new, empty cluster before its scripts, which may create the extensions themselves.
    BeforeScripts,
    AfterScripts,
    /// A new cluster with restored or imported data. An empty database would hide that the data lacks it.
    ForeignData,
    /// A member applies what has changed for it.
    Change,
    /// The same for a member without others and without a memory. All that the cluster's record has are its own changes.
    ChangeAlone,
    /// A member that cannot write to the primary learns from its own server which of its keys the cluster has.
    Follow,
    /// Lists the differences, and changes nothing.
    Compare,
    /// Removes the differences.
    Command,
}

impl Occasion {
    fn writes(self) -> bool {
        !matches!(self, Occasion::Follow | Occasion::Compare)
    }

    /// Whether every key counts, and not only a changed one.
    fn takes_all(self) -> bool {
        matches!(self, Occasion::Compare | Occasion::Command)
    }

    fn is_bootstrap(self) -> bool {
        matches!(
            self,
            Occasion::BeforeScripts | Occasion::AfterScripts | Occasion::ForeignData
        )
    }

    /// Whether a change is measured against the member's memory rather than the cluster's record.
    fn has_memory(self) -> bool {
        matches!(self, Occasion::Change | Occasion::Follow)
    }
}

/// What a run has found. No text has a password.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Outcome {
    /// What [`Occasion::Command`] would do.
    pub differences: Vec<Difference>,
    pub applied: Vec<String>,
    /// What stays as it is, unlike its entry.
    pub notes: Vec<String>,
    /// Roles and databases that could not be applied, each with its reason.
    pub failures: Vec<String>,
    /// The same for extensions.
    pub failed_extensions: Vec<String>,
    /// [`Occasion::Follow`] has found a change that nobody has applied.
    #[serde(skip)]
    pub needs_primary: bool,
    /// A key waits for the agreement of all members.
    #[serde(skip)]
    pub needs_agreement: bool,
}

impl Outcome {
    pub fn problems(&self) -> impl Iterator<Item = &String> {
        self.failures.iter().chain(&self.failed_extensions)
    }

    /// Identifies the statements that an operator has been shown.
    #[must_use]
    pub fn digest(&self) -> String {
        let all = self
            .differences
            .iter()
            .flat_map(|it| [&*it.what, "\n", &*it.statement, "\n"]);
        record::digest(&String::from_iter(all))
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Difference {
    pub what: String,
    /// The statement that removes it, without its password.
    pub statement: String,
}

/// One statement, and the sentences about it.
struct Step {
    /// What differs before it.
    difference: String,
    /// What it has done.
    done: String,
    statement: String,
    /// The statement ends with `PASSWORD`, and this verifier follows.
    verifier: Option<howdah_core::secret::Secret>,
}

/// One walk over the entries. It can be dropped at any point, because the next one starts from the server's state.
pub struct Run {
    occasion: Occasion,
    declared: Arc<Declared>,
    /// The roles whose names are settings, and that no entry may touch.
    own_roles: Vec<String>,
    target: Target,
    session: Arc<Session>,
    is_in_transaction: bool,
    catalog: Catalog,
    record: DeclaredRecord,
    /// The record as the server has it.
    stored: DeclaredRecord,
    /// The keys of the declared roles, in the form of the records.
    wanted: BTreeMap<String, Keys>,
    /// What this run's open transaction has applied.
    uncommitted: Vec<String>,
    /// The lists of all other members, if all are present.
    pub others: Option<Vec<List>>,
    /// Valid after [`Run::begin`], and after a successful [`Run::finish`].
    pub memory: Memory,
    pub outcome: Outcome,
}

async fn connect(target: &Target, occasion: Occasion) -> Result<Session, SqlError> {
    let session = target.connect().await?;
    let level = if occasion.is_bootstrap() {
        "local"
    } else {
        "on"
    };
    let logging = suppress_logging();
    let settings = format!("{logging}; {SESSION_SQL}; SET synchronous_commit = '{level}'");
    session.execute(&settings).await?;
    Ok(session)
}

/// This member's list, with fingerprints by the local server's key.
pub async fn own_list(
    settings: &Settings,
    declared: Arc<Declared>,
    memory: Memory,
) -> anyhow::Result<List> {
    let (key, _) = record::read(&Target::local(settings).connect().await?).await?;
    let roles = tokio::task::spawn_blocking(move || memory::keys_of(&declared, key.as_ref()));
    Ok(List {
        roles: roles.await?,
        stamps: memory.stamps,
    })
}

impl Run {
    /// Waits for this member's turn, and reads the server's state. The caller then saves [`Run::memory`], which names what is about to be applied.
    pub async fn begin(
        target: Target,
        settings: &Settings,
        declared: &Arc<Declared>,
        occasion: Occasion,
        mut memory: Memory,
    ) -> anyhow::Result<Run> {
        let mut target = target.statement_limit(Some(STATEMENT_TIMEOUT));
        if occasion.writes() {
            target = target.writable();
        }
        let session = connect(&target, occasion).await?;
        if occasion.writes() {
            if !occasion.is_bootstrap() {
                turn::take(&session).await?;
            }
            record::provide(&session).await?;
        }
        let (key, record) = record::read(&session).await?;
        // A comparison needs no fingerprints, and each takes milliseconds.
        let (key, entries) = (
            key.filter(|_| occasion != Occasion::Compare),
            declared.clone(),
        );
        let wanted = move || memory::keys_of(&entries, key.as_ref());
        let wanted = tokio::task::spawn_blocking(wanted).await?;
        match occasion.has_memory() {
            true => memory.prepare(&record, &wanted),
            false => memory.follow(&record),
        }
        let own_roles = [&settings.superuser, &settings.replication]
            .into_iter()
            .chain(&settings.rewind);
        Ok(Run {
            occasion,
            declared: declared.clone(),
            own_roles: own_roles.filter_map(|it| it.username.clone()).collect(),
            target,
            catalog: Catalog::read(&session).await?,
            session: Arc::new(session),
            is_in_transaction: false,
            stored: record.clone(),
            record,
            wanted,
            uncommitted: Vec::new(),
            others: None,
            memory,
            outcome: Outcome::default(),
        })
    }

    /// Walks over the entries. One that fails is in the outcome, and does not stop the others.
    ///
    /// # Errors
    /// The connection breaks, or the record cannot be written.
    pub async fn finish(&mut self) -> anyhow::Result<()> {
        self.roles().await?;
        self.databases().await?;
        self.memory.confirm();
        Ok(())
    }

    /// Makes a whole run on the local server, without a member's memory.
    pub async fn locally(
        settings: &Settings,
        declared: &Arc<Declared>,
        occasion: Occasion,
    ) -> anyhow::Result<Outcome> {
        if declared.is_empty() {
            return Ok(Outcome::default());
        }
        let target = Target::local(settings);
        let mut run = Run::begin(target, settings, declared, occasion, Memory::default()).await?;
        run.finish().await?;
        Ok(run.outcome)
    }

    /// Whether a change must be left to another member.
    fn defers(&mut self) -> bool {
        self.outcome.needs_primary |= self.occasion == Occasion::Follow;
        self.occasion == Occasion::Follow
    }

    /// Runs or lists a statement in this session. The inner error says why the server has rejected it.
    async fn attempt(
        &mut self,
        session: &Session,
        step: Step,
    ) -> Result<Result<(), String>, SqlError> {
        if self.occasion == Occasion::Compare {
            let hidden = if step.verifier.is_some() {
                " '…'"
            } else {
                ""
            };
            self.outcome.differences.push(Difference {
                what: step.difference,
                statement: format!("{}{hidden};", step.statement),
            });
            return Ok(Ok(()));
        }
        let mut statement = step.statement;
        if let Some(verifier) = step.verifier {
            statement += &format!(" {}", super::sql::quote_literal(verifier.expose()));
        }
        if self.is_in_transaction {
            session.execute("SAVEPOINT entry").await?;
            statement += "; RELEASE entry";
        }
        match session.execute(&statement).await {
            Ok(()) => self.uncommitted.push(step.done),
            Err(error) if error.is_connection() => return Err(error),
            Err(error) => {
                if self.is_in_transaction {
                    session.execute("ROLLBACK TO entry; RELEASE entry").await?;
                }
                let hint = error
                    .hint()
                    .map(|it| format!(". {}", it.trim_end_matches('.')));
                return Ok(Err(format!(
                    "{}: {error}{}",
                    step.difference,
                    hint.unwrap_or_default()
                )));
            }
        }
        Ok(Ok(()))
    }

    /// Takes a step for a role or a database. Returns whether it counts as done.
    async fn take(&mut self, step: Step) -> Result<bool, SqlError> {
        if self.defers() {
            return Ok(false);
        }
        let outcome = self.attempt(&self.session.clone(), step).await?;
        Ok(outcome
            .map_err(|why| self.outcome.failures.push(why))
            .is_ok())
    }

    async fn begin_transaction(&mut self) -> Result<(), SqlError> {
        if self.occasion.writes() {
            self.session.execute("BEGIN").await?;
            self.is_in_transaction = true;
        }
        Ok(())
    }

    /// Writes the record, in the open transaction if there is one.
    async fn commit(&mut self) -> anyhow::Result<()> {
        if self.occasion.writes() && self.record != self.stored {
            record::write(&self.session, &self.record).await?;
            self.stored.clone_from(&self.record);
        }
        if std::mem::take(&mut self.is_in_transaction) {
            self.session.execute("COMMIT").await?;
        }
        for line in self.uncommitted.drain(..) {
            tracing::info!("{line}");
            self.outcome.applied.push(line);
        }
        Ok(())
    }
}
