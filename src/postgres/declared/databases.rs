//! The steps for databases and their extensions.
//!
//! `CREATE DATABASE` cannot commit together with the record. A run that ends in between leaves a database that the next one finds and records.

use std::collections::BTreeSet;

use howdah_config::declared::Database;
use howdah_config::extensions;
use howdah_core::types::PgVersion;

use super::{Occasion, Run, Step, catalog, connect, turn};
use crate::sql::search_path::OwnSearchPath;
use crate::sql::{Session, SqlError, quote_identifier, quote_literal};

const FIRST_WITH_CASCADE: PgVersion = PgVersion(90_600);

/// Whether two names of a locale or an encoding differ at most in their spelling, as `en_US.UTF-8` and `en_US.utf8` do.
fn are_same(left: &str, right: &str) -> bool {
    let letters = |name: &str| name.to_lowercase().replace(['-', '_'], "");
    letters(left) == letters(right)
}

impl Run {
    pub(super) async fn databases(&mut self) -> anyhow::Result<()> {
        for (name, database) in &self.declared.clone().databases.entries {
            self.database(name, database).await?;
            if !self.uncommitted.is_empty() {
                self.commit().await?;
            }
        }
        self.commit().await
    }

    async fn database(&mut self, name: &str, database: &Database) -> Result<(), SqlError> {
        let is_new = !self.record.databases.contains_key(name)
            && !self.memory.databases.contains_key(name)
            && self.occasion != Occasion::ForeignData;
        if let Some(locale) = &database.icu_locale {
            self.learn_spelling(locale).await?;
        }
        let mut is_there = self.catalog.databases.contains_key(name);
        if is_there {
            self.compare_database(name, database).await?;
        } else if is_new || self.occasion.takes_all() {
            if !self.create_database(name, database).await? {
                return Ok(());
            }
            is_there = true;
        } else {
            self.outcome.notes.push(format!(
                "the declared database {name:?} is missing, and is not created because an empty one would hide a loss. \
                 Restore it, or run `patronictl apply` for an empty one"
            ));
        }
        self.record.databases.entry(name.to_owned()).or_default();
        self.memory.databases.entry(name.to_owned()).or_default();
        if is_there
            && !matches!(
                self.occasion,
                Occasion::BeforeScripts | Occasion::ForeignData
            )
        {
            self.extensions(name, database).await;
        }
        Ok(())
    }

    /// From 16 on, PostgreSQL stores an ICU locale as a language tag. Only creating something shows that, which a comparison cannot do.
    async fn learn_spelling(&mut self, locale: &str) -> Result<(), SqlError> {
        if !self.occasion.writes() || !self.catalog.version.at_least(16) {
            return Ok(());
        }
        let trial = format!(
            "BEGIN; CREATE COLLATION pg_temp.howdah_trial (provider = icu, locale = {}); \
             SELECT coalesce(j->>'colllocale', j->>'colliculocale') FROM pg_collation c, row_to_json(c) j WHERE collnamespace = pg_my_temp_schema()",
            quote_literal(locale)
        );
        let spelt = catalog::names(&self.session, &trial)
            .await
            .unwrap_or_default();
        let other = spelt.into_iter().filter(|it| !are_same(it, locale));
        self.record
            .icu_spellings
            .extend(other.map(|it| (locale.to_owned(), it)));
        self.session.execute("ROLLBACK").await
    }

    /// Whether the declared owner exists. If not, the outcome says so.
    fn has_owner(&mut self, name: &str, database: &Database) -> bool {
        let missing = (database.owner.as_ref()).filter(|it| !self.catalog.roles.contains_key(*it));
        self.outcome.failures.extend(missing.map(|owner| {
            format!("the database {name:?} cannot get its owner {owner:?}, which does not exist; declare that role, or correct the owner")
        }));
        missing.is_none()
    }

    async fn create_database(&mut self, name: &str, database: &Database) -> Result<bool, SqlError> {
        let has_providers = self.catalog.version.at_least(15);
        if database.icu_locale.is_some() && !has_providers {
            let why = format!(
                "the database {name:?} has an icu_locale, which needs PostgreSQL 15; use locale instead"
            );
            self.outcome.failures.push(why);
            return Ok(false);
        }
        if !self.has_owner(name, database) {
            return Ok(false);
        }
        let provider = (database.icu_locale.as_ref().map(|_| "icu"))
            .or(database.locale.as_ref().map(|_| "libc"));
        let options = [
            ("ENCODING", database.encoding.as_deref()),
            ("LC_COLLATE", database.locale.as_deref()),
            ("LC_CTYPE", database.locale.as_deref()),
            ("LOCALE_PROVIDER", provider.filter(|_| has_providers)),
            ("ICU_LOCALE", database.icu_locale.as_deref()),
        ];
        let options = options
            .into_iter()
            .filter_map(|(word, value)| Some(format!(" {word} {}", quote_literal(value?))));
        let mut options = String::from_iter(options);
        // What users have put into template1 may depend on its locale, so PostgreSQL copies it only without a change.
        if !options.is_empty() {
            options += " TEMPLATE template0";
        }
        let owner =
            (database.owner.as_deref()).map(|it| format!(" OWNER {}", quote_identifier(it)));
        let step = Step {
            difference: format!("the declared database {name:?} does not exist"),
            done: format!("created the database {name:?}"),
            statement: format!(
                "CREATE DATABASE {}{}{options}",
                quote_identifier(name),
                owner.unwrap_or_default()
            ),
            verifier: None,
        };
        self.take(step).await
    }

    async fn compare_database(&mut self, name: &str, database: &Database) -> Result<(), SqlError> {
        let actual = &self.catalog.databases[name];
        let mut encoding = database.encoding.clone();
        // An encoding may have several names.
        if let Some(declared) = encoding
            .as_ref()
            .filter(|it| !are_same(it, &actual.encoding))
        {
            let is_alias = "SELECT WHERE pg_char_to_encoding($1::text::name) = pg_char_to_encoding($2::text::name)";
            let rows = self
                .session
                .query(is_alias, &[declared, &actual.encoding])
                .await?;
            encoding.take_if(|_| !rows.is_empty());
        }
        for (key, declared, actual) in [
            ("encoding", &encoding, actual.encoding.as_str()),
            ("locale", &database.locale, actual.locale.as_str()),
            (
                "icu_locale",
                &database.icu_locale,
                actual.icu_locale.as_deref().unwrap_or("none"),
            ),
        ] {
            let is_other = |it: &&String| {
                !are_same(it, actual)
                    && self
                        .record
                        .icu_spellings
                        .get(*it)
                        .is_none_or(|it| it != actual)
            };
            if let Some(declared) = declared.as_ref().filter(is_other) {
                self.outcome.notes.push(format!(
                    "the database {name:?} has {key} {actual}, and is declared with {declared}. \
                     PostgreSQL cannot change that: correct the entry, or load a dump into a new database"
                ));
            }
        }
        let Some(owner) = database.owner.as_ref().filter(|it| **it != actual.owner) else {
            return Ok(());
        };
        let difference = format!(
            "the database {name:?} has the owner {:?}, and is declared with {owner:?}",
            actual.owner
        );
        if !self.occasion.takes_all() {
            self.outcome.notes.push(format!(
                "{difference}; `patronictl apply` changes its owner"
            ));
        } else if self.has_owner(name, database) {
            let step = Step {
                difference,
                done: format!("made {owner:?} the owner of the database {name:?}"),
                statement: format!(
                    "ALTER DATABASE {} OWNER TO {}",
                    quote_identifier(name),
                    quote_identifier(owner)
                ),
                verifier: None,
            };
            self.take(step).await?;
        }
        Ok(())
    }

    async fn extensions(&mut self, name: &str, database: &Database) {
        let (old, recorded) = (
            self.memory.databases[name].clone(),
            &self.record.databases[name],
        );
        let is_due = |it: &&String| {
            self.occasion.takes_all() || !(old.contains(*it) || recorded.contains(*it))
        };
        let due = Vec::from_iter(database.extensions.iter().filter(is_due));
        let mut done = BTreeSet::from_iter(database.extensions.iter().cloned());
        let mut recorded = recorded.clone();
        recorded.retain(|it| done.contains(it) || !old.contains(it));
        done.retain(|it| !due.contains(&it));
        if !due.is_empty()
            && !self.defers()
            && let Err(error) = turn::keep_during(
                &self.session.clone(),
                self.create_extensions(name, &due, &mut done),
            )
            .await
        {
            let why = format!("the extensions of the database {name:?} cannot be applied: {error}");
            self.outcome.failed_extensions.push(why);
        }
        recorded.extend(due.into_iter().filter(|it| done.contains(*it)).cloned());
        self.record.databases.insert(name.to_owned(), recorded);
        self.memory.databases.insert(name.to_owned(), done);
    }

    /// Adds those that exist afterwards to `done`.
    async fn create_extensions(
        &mut self,
        name: &str,
        due: &[&String],
        done: &mut BTreeSet<String>,
    ) -> Result<(), SqlError> {
        let mut target = self.target.clone().database(name).for_extensions();
        if self.catalog.version.at_least(17) {
            target = target.without_triggers();
        }
        let (session, present) = match self.occasion.writes()
            || self.catalog.databases.contains_key(name)
        {
            true => {
                let session = connect(&target, self.occasion).await?;
                let present = catalog::names(&session, "SELECT extname FROM pg_extension").await?;
                (Some(session), present)
            }
            false => (None, BTreeSet::new()),
        };
        let outside = self.session.clone();
        for written in due {
            let (extension, library) = extensions::needs(written);
            let is_present = present.contains(extension);
            let outcome = match library.filter(|it| !self.catalog.preloads(it)) {
                _ if !is_present && !self.catalog.installed.contains(extension) => Err(format!(
                    "the extension {extension:?} of the database {name:?} is not installed; correct its name, or install it on every member"
                )),
                Some(library) => Err(format!(
                    "the extension {extension:?} of the database {name:?} is not preloaded; add {library} to PATRONI_EXTENSIONS, and restart every member"
                )),
                None if is_present => Ok(()),
                None => {
                    self.create_extension(session.as_ref().unwrap_or(&outside), name, extension)
                        .await?
                }
            };
            match outcome {
                Ok(()) => drop(done.insert((*written).clone())),
                Err(why) => self.outcome.failed_extensions.push(why),
            }
        }
        Ok(())
    }

    async fn create_extension(
        &mut self,
        session: &Session,
        name: &str,
        extension: &str,
    ) -> Result<Result<(), String>, SqlError> {
        let afterwards = match self.occasion.writes() {
            true => OwnSearchPath::of(session).await?.keeping_sql(),
            false => String::new(),
        };
        // The session's search_path has only pg_catalog. With CASCADE, an extension that names its own schema overrides this one.
        let cascade = if self.catalog.version >= FIRST_WITH_CASCADE {
            " CASCADE"
        } else {
            ""
        };
        let step = Step {
            difference: format!("the database {name:?} lacks the extension {extension:?}"),
            done: format!("created the extension {extension:?} in the database {name:?}"),
            statement: format!(
                "CREATE EXTENSION IF NOT EXISTS {} SCHEMA public{cascade}{afterwards}",
                quote_identifier(extension)
            ),
            verifier: None,
        };
        let outcome = self.attempt(session, step).await?;
        Ok(outcome.map_err(|why| match why.contains("shared_preload_libraries") {
            true => format!("{why}. Add its library to shared_preload_libraries with `patronictl edit-config`, and restart every member"),
            false if why.contains("cron.database_name") => format!(
                "{why}. If no other database has pg_cron, run `patronictl edit-config -p cron.database_name={name}`, and restart every member"
            ),
            false => why,
        }))
    }
}
