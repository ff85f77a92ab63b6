//! The state of one plan while its steps are taken.

use std::time::Duration;

use anyhow::Context as _;
use howdah_core::moving::{Move, Route};
use howdah_core::types::Moment;

use crate::fence::Control;
use crate::late::{self, Origin, Owners};
use crate::relations::Relation;
use crate::subscription::Pair;
use crate::{catalog, large_objects, verify};

/// What the steps of one plan pass on to each other.
pub(super) struct Run {
    /// The record as it was read or last written, with the changes that the next write brings.
    pub(super) record: Move,
    /// What the user is told in the end.
    pub(super) lines: Vec<String>,
    pub(super) max_pause: Duration,
    /// The differences that the user accepts, or `None` for any.
    pub(super) accepted: Option<Vec<u64>>,
    pub(super) sides: Vec<Side>,
    pub(super) control: Option<Control>,
    pub(super) fenced_at: Option<Moment>,
}

impl Run {
    pub(super) fn new(record: Move, max_pause: Duration) -> Run {
        Run {
            record,
            lines: Vec::new(),
            max_pause,
            accepted: None,
            sides: Vec::new(),
            control: None,
            fenced_at: None,
        }
    }

    pub(super) fn control(&self) -> anyhow::Result<&Control> {
        self.control
            .as_ref()
            .context("the fence is changed without its lock")
    }
}

/// The sessions for one database. They are opened before the fence, which admits no new one.
pub(super) struct Side {
    pub(super) pair: Pair,
    /// The process of the session at the source.
    pub(super) pid: i32,
    /// The local tables and sequences, on the logical route.
    pub(super) relations: Vec<Relation>,
    pub(super) owners: Owners,
}

impl Side {
    /// Does the work that needs the fence. Without `mark` it is a rehearsal, which leaves nothing at the source.
    pub(super) async fn copy_rest(
        &mut self,
        route: Route,
        mark: Option<&str>,
    ) -> anyhow::Result<()> {
        let Pair {
            database,
            source,
            local,
        } = &self.pair;
        if route == Route::Physical {
            return late::stash(source, mark.unwrap_or_default(), mark.is_some()).await;
        }
        if mark.is_some() {
            verify::catch_up(&self.pair).await?;
        }
        catalog::check(source, local, database).await?;
        if mark.is_some() {
            verify::rewritten(None, &self.pair, &self.relations, &mut self.owners).await?;
        }
        let origin = mark.map_or(Origin::OpenSource, |_| Origin::FencedSource);
        late::copy_unstreamed(source, origin, &self.relations, local, &mut self.owners).await?;
        late::copy_of_extensions(source, origin, local, &mut self.owners).await?;
        // During a rehearsal, clients go on removing large objects.
        source
            .execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
            .await?;
        large_objects::copy_changed(source, local).await?;
        source.execute("COMMIT").await?;
        if let Some(mark) = mark {
            local.execute(&late::mark_sql(mark)).await?;
        }
        Ok(())
    }
}
