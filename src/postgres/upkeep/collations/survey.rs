//! Compares the collations of each database with those that its indexes were built with.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use futures_util::future::join_all;
use howdah_core::types::{MemberName, PgVersion};

use super::catalog::{self, Collation, DATABASE_LOCALE, OPEN_DATABASES};
use super::order::Order;
use super::record::{self, Built, Entry, Record};
use super::{StaleObjects, UNKNOWN_LOCALE, marks};
use crate::Settings;
use crate::sql::{Session, SqlError, Target};

/// The timeout for examining the indexes of one database, which may have very many.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Extent {
    /// One database for each locale and order, and no index. That is quick, and answers only [`Survey::has_other_order`].
    Orders,
    Whole,
}

/// The other members' servers. One of them may still have the library that built the indexes.
#[derive(Default)]
pub struct Peers {
    servers: Vec<(MemberName, Target)>,
    /// The locales that these servers have been asked about.
    asked: BTreeSet<String>,
    /// Each member's last answer about a locale.
    answers: BTreeMap<(String, MemberName), Built>,
    /// The order of each locale and version that any member has had. It outlasts that member's update.
    learnt: BTreeMap<(String, Option<String>), Order>,
}

impl Peers {
    /// Makes the next survey ask these servers again.
    pub fn ask_again(&mut self, servers: Vec<(MemberName, Target)>) {
        self.servers = servers;
        self.asked.clear();
    }

    async fn ask(&mut self, database: &str, collation: &Collation, version: PgVersion) {
        if self.asked.contains(&collation.locale) {
            return;
        }
        let asking = self.servers.iter().map(async |(name, server)| {
            let session = server.clone().database(database).connect().await.ok()?;
            let theirs = catalog::collations(&session, version).await.ok()?;
            let version = theirs
                .into_iter()
                .find(|it| it.oid == collation.oid)?
                .present;
            let order = Order::of(&session, collation).await.ok()?;
            Some((name.clone(), Built { version, order }))
        });
        let answers = join_all(asking).await;
        self.answers
            .retain(|(locale, _), _| *locale != collation.locale);
        for (name, built) in answers.into_iter().flatten() {
            self.asked.insert(collation.locale.clone());
            if let Some(order) = built.order.clone() {
                self.learnt
                    .insert((collation.locale.clone(), built.version.clone()), order);
            }
            self.answers.insert((collation.locale.clone(), name), built);
        }
    }
}

/// A collation, with what is known about the indexes that use it.
pub(super) struct Compared {
    collation: Collation,
    /// This server's order.
    own: Option<Order>,
    /// The order of the indexes.
    built: Option<Order>,
    /// See [`Entry::is_doubted`].
    is_doubted: bool,
}

impl std::ops::Deref for Compared {
    type Target = Collation;

    fn deref(&self) -> &Collation {
        &self.collation
    }
}

impl Compared {
    fn has_other_order(&self) -> bool {
        self.built.is_some() && self.own.is_some() && self.built != self.own
    }

    fn has_changed(&self) -> bool {
        self.made != self.present || self.has_other_order()
    }
}

pub(super) struct Database {
    pub(super) oid: u32,
    pub(super) name: String,
    pub(super) collations: Vec<Compared>,
    pub(super) stale: Option<StaleObjects>,
}

impl Database {
    /// The entry for indexes that have this server's order. `is_recorded` means that the catalogs have its versions too.
    pub(super) fn entry_with_own_order(&self, is_recorded: bool) -> Entry {
        self.entry(|it| Built {
            version: if is_recorded { &it.present } else { &it.made }.clone(),
            order: it.own.clone(),
        })
    }

    /// The entry for the time of a rebuild.
    pub(super) fn entry_with_mixed_order(&self) -> Entry {
        self.entry(|it| Built {
            version: it.made.clone(),
            order: if it.has_other_order() {
                Some(Order::mixed())
            } else {
                it.built.clone()
            },
        })
    }

    pub(super) fn present_versions(&self) -> BTreeMap<String, Option<String>> {
        (self
            .collations
            .iter()
            .map(|it| (it.locale.clone(), it.present.clone())))
        .collect()
    }

    /// An entry in which nothing is left or doubted.
    fn entry(&self, built: impl Fn(&Compared) -> Built) -> Entry {
        Entry {
            orders: (self
                .collations
                .iter()
                .map(|it| (it.locale.clone(), built(it))))
            .collect(),
            ..Entry::default()
        }
    }

    pub(super) fn is_doubted(&self) -> bool {
        self.collations.iter().any(|it| it.is_doubted)
    }

    async fn find_stale(
        &mut self,
        session: &Session,
        entry: Option<&Entry>,
        data_dir: &Path,
    ) -> Result<(), SqlError> {
        let left = entry.and_then(|it| it.left.as_ref());
        let changed = Vec::from_iter(self.collations.iter().filter(|it| it.has_changed()));
        if changed.is_empty() && left.is_none() && !self.is_doubted() {
            return Ok(());
        }
        let has_other_order = changed.iter().any(|it| it.has_other_order());
        let is_rest_rebuilt =
            left.is_some_and(|it| it.versions == self.present_versions()) && !has_other_order;
        let (mut found, mut causes) = (Vec::new(), BTreeMap::new());
        for mut dependent in catalog::dependents(session).await? {
            let is_cause = |it: &&Compared| {
                dependent.may_use(it) && (it.has_changed() || it.is_doubted && !dependent.names(it))
            };
            let own_causes = Vec::from_iter(self.collations.iter().filter(is_cause));
            let file = Path::new(&dependent.object.file);
            let was_left = left
                .and_then(|it| it.objects.get(&dependent.object.oid))
                .filter(|it| {
                    // A move to another tablespace changes the file too.
                    Path::new(&it.file) == file || Path::new(&it.file).parent() != file.parent()
                });
            if was_left.is_some() || !is_rest_rebuilt && !own_causes.is_empty() {
                dependent.object.is_refused =
                    is_rest_rebuilt && was_left.is_some_and(|it| it.is_refused);
                let is_named = own_causes.iter().any(|it| dependent.names(it));
                causes.extend(own_causes.into_iter().map(|it| (it.oid, it)));
                found.push((dependent, is_named));
            }
        }
        if found.is_empty() {
            return Ok(());
        }
        let newest = |version: fn(&Compared) -> &Option<String>| {
            let all = causes
                .values()
                .map(|it| version(it).as_deref().unwrap_or("none"));
            all.max().unwrap_or("none").to_owned()
        };
        let mut stale = StaleObjects {
            database: self.name.clone(),
            versions: [newest(|it| &it.made), newest(|it| &it.present)],
            is_missorted: causes.values().any(|it| it.has_other_order()),
            indexes: Vec::new(),
            partitioned: Vec::new(),
        };
        let (data_dir, name, versions) = (
            data_dir.to_owned(),
            self.name.clone(),
            stale.versions.clone(),
        );
        let reading =
            tokio::task::spawn_blocking(move || marks::was_left(&data_dir, &name, &versions));
        let has_mark = reading.await.unwrap_or(false) && left.is_none();
        for (mut dependent, is_named) in found {
            dependent.object.is_refused |= has_mark && is_named;
            match dependent.is_table {
                true => stale.partitioned.push(dependent.object),
                false => stale.indexes.push(dependent.object),
            }
        }
        self.stale = Some(stale);
        Ok(())
    }
}

/// The collations of a server's databases. It is empty before PostgreSQL 10, which records no versions.
pub struct Survey {
    pub(super) version: PgVersion,
    record: Record,
    /// Every database that accepts connections.
    listed: BTreeSet<u32>,
    pub(super) databases: Vec<Database>,
}

/// A text that changes when the leader records anything, or when a database with a new locale appears.
pub async fn signature(settings: &Settings) -> Result<String, SqlError> {
    let session = Target::local(settings).connect().await?;
    if !session.version().await?.at_least(10) {
        return Ok(String::new());
    }
    let query = format!(
        "SELECT concat((SELECT xmin FROM {}), string_agg(DISTINCT {DATABASE_LOCALE}, ' ')) FROM {OPEN_DATABASES}",
        record::ROW
    );
    Ok(session.query_one(&query, &[]).await?.get(0))
}

impl Survey {
    /// Works on a standby too.
    pub async fn take(
        settings: &Settings,
        extent: Extent,
        peers: &mut Peers,
    ) -> Result<Survey, SqlError> {
        let target = Target::local(settings).statement_limit(Some(STATEMENT_TIMEOUT));
        let session = target.connect().await?;
        let version = session.version().await?;
        let (record, listed) = match version.at_least(10) {
            true => (
                Record::read(&session).await?,
                catalog::databases(&session).await?,
            ),
            false => Default::default(),
        };
        let data_dir = settings.data_dir.clone();
        let check = tokio::task::spawn_blocking(move || marks::first_check(&data_dir)).await;
        let is_foreign = matches!(check, Ok(Some(marks::FirstCheck::ForeignData)));
        let (mut databases, mut own_orders, mut covered) =
            (Vec::new(), BTreeMap::new(), Vec::new());
        for catalog::Database { oid, name, locale } in &listed {
            let kind = (locale, record.0.get(oid).map(|it| &it.orders));
            if extent == Extent::Orders {
                if covered.contains(&kind) {
                    continue;
                }
                covered.push(kind);
            }
            let inside = match target.clone().database(name).connect().await {
                // The database has been dropped in the meantime, or nobody can open it here. That must not hide the others.
                Err(error) if matches!(error.code(), Some("3D000" | UNKNOWN_LOCALE)) => continue,
                inside => inside?,
            };
            let mut database = Database {
                oid: *oid,
                name: name.clone(),
                collations: Vec::new(),
                stale: None,
            };
            for mut collation in catalog::collations(&inside, version).await? {
                let (entry, recorded) = (record.0.get(oid), record.built(*oid, &collation));
                if collation.present.as_deref() == Some(catalog::UNKNOWN_VERSION)
                    && recorded.is_some_and(|it| it.order.is_some())
                {
                    collation.present = None;
                }
                if !own_orders.contains_key(&collation.locale) {
                    own_orders.insert(
                        collation.locale.clone(),
                        Order::of(&inside, &collation).await?,
                    );
                }
                let own = own_orders[&collation.locale].clone();
                let mut built = recorded.and_then(|it| it.order.clone());
                if built != own && (built.is_some() || collation.made != collation.present) {
                    peers.ask(name, &collation, version).await;
                    let key = (collation.locale.clone(), collation.made.clone());
                    built = built.or_else(|| peers.learnt.get(&key).cloned());
                    built = built.or_else(|| is_foreign.then(Order::mixed));
                }
                // A collation that has come into use since the entry was written has had no other version.
                let is_vouched = entry.map_or(recorded.is_some(), |it| {
                    !it.is_doubted
                        && (recorded.is_some() || !it.orders.contains_key(&collation.locale))
                });
                let is_doubted = !is_vouched
                    && collation.has_version()
                    && collation.made == collation.present
                    && !catalog::is_as_at_initdb(&inside, &collation).await?;
                database.collations.push(Compared {
                    collation,
                    own,
                    built,
                    is_doubted,
                });
            }
            if extent == Extent::Whole {
                database
                    .find_stale(&inside, record.0.get(oid), &settings.data_dir)
                    .await?;
            }
            databases.push(database);
        }
        let listed = listed.iter().map(|it| it.oid).collect();
        Ok(Survey {
            version,
            record,
            listed,
            databases,
        })
    }

    fn with_other_order(&self) -> impl Iterator<Item = &Compared> {
        let all = self.databases.iter().flat_map(|it| &it.collations);
        all.filter(|it| it.has_other_order())
    }

    /// Whether this server sorts any collation that is in use differently. It may be that no index depends on it.
    #[must_use]
    pub fn has_other_order(&self) -> bool {
        self.with_other_order().next().is_some()
    }

    pub fn stale(&self) -> impl Iterator<Item = &StaleObjects> {
        self.databases.iter().filter_map(|it| it.stale.as_ref())
    }

    #[must_use]
    pub fn is_missorted(&self) -> bool {
        self.stale().any(|it| it.is_missorted)
    }

    /// The members that have the order of the indexes where this server has another.
    #[must_use]
    pub fn better_members(&self, peers: &Peers) -> Vec<MemberName> {
        let has_order = |name: &MemberName, collation: &Compared| {
            let answer = peers.answers.get(&(collation.locale.clone(), name.clone()));
            answer.is_some_and(|it| it.order == collation.built)
        };
        let names = peers.servers.iter().map(|(name, _)| name);
        let better = names.filter(|name| {
            self.has_other_order() && self.with_other_order().all(|it| has_order(name, it))
        });
        better.cloned().collect()
    }

    /// Records on a primary what a whole survey has found. A database without stale objects also gets the present versions, because PostgreSQL
    /// warns of others, and refuses such a template.
    pub async fn record(&self, settings: &Settings) -> Result<(), SqlError> {
        let target = Target::local(settings).statement_limit(Some(STATEMENT_TIMEOUT));
        let mut entries = Vec::new();
        for database in &self.databases {
            let entry = match database.stale {
                None => database.entry_with_own_order(true),
                Some(_) => Entry {
                    is_doubted: database.is_doubted(),
                    left: self
                        .record
                        .0
                        .get(&database.oid)
                        .and_then(|it| it.left.clone()),
                    ..database.entry(|it| Built {
                        version: it.made.clone(),
                        order: it
                            .built
                            .clone()
                            .or_else(|| it.own.clone().filter(|_| !it.has_changed())),
                    })
                },
            };
            if database.stale.is_some()
                || database.collations.iter().all(|it| it.made == it.present)
            {
                entries.push((database.oid, entry));
                continue;
            }
            let inside = target.clone().database(&database.name).connect().await?;
            let change = |record: &mut Record| drop(record.0.insert(database.oid, entry));
            Record::change(&inside, &catalog::refresh_sql(self.version), change).await?;
            tracing::info!(
                "nothing in {} is stale; its collation versions now match this system's",
                database.name
            );
        }
        let change = |record: &mut Record| {
            record.0.retain(|oid, _| self.listed.contains(oid));
            for (oid, entry) in entries {
                // A rebuild may have written a newer entry since the survey.
                if record.0.get(&oid) == self.record.0.get(&oid) {
                    record.0.insert(oid, entry);
                }
            }
        };
        Record::change(&target.connect().await?, "", change).await
    }
}
