//! What must hold after each history.

use std::ops::Range;

use serde_json::json;

use crate::ask::{Checked, backups, written};
use crate::copies::{Outcome, restore};
use crate::history::Step;
use crate::model::{Rows, shown};
use crate::repository::New;
use crate::returns::RestoreSpec;
use crate::rng::Rng;
use crate::site::{Site, pick};

/// How much of what a cluster offers is restored after its history.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Extent {
    /// Two or three targets, which the seed picks.
    Sample,
    /// Every target. That takes several times as long as the history.
    Everything,
}

/// Checks that what the cluster offers can be restored and has the rows of that moment.
pub(crate) fn at_the_end(site: &mut Site, seed: u64, extent: Extent) -> Checked<()> {
    let mut rng = Rng::new(seed ^ 0xA5);
    site.archive_all()?;
    site.has_its_backups(New::Exactly(0))?;
    site.await_standby()?;
    let foreign = &backups(site.node())["foreign"];
    if !site.may_have_fork && *foreign != json!([]) {
        return Err(format!(
            "the cluster reports another history in its archive: {foreign}"
        ));
    }
    refuses_what_is_gone(site, &mut rng)?;
    match extent {
        Extent::Sample => restores_a_sample(site, seed, &mut rng)?,
        Extent::Everything => restores_everything(site)?,
    }
    // Also restore the cluster in place.
    site.take(Step::Restore(rng.next()))?;
    site.take(Step::Write(1))?;
    site.await_standby()
}

/// Restores a new cluster to every offered time, position and name, and to the end of each repository.
fn restores_everything(site: &mut Site) -> Checked<()> {
    let all = 0..site.repositories.len();
    let mut marks = site.offered()?;
    marks.extend(&site.offered_before_upgrade);
    for at in marks {
        let rows = site.model.rows_then(at).clone();
        for restore_spec in site.restore_specs(at) {
            a_copy_has(site, all.clone(), Some(&restore_spec), &rows)?;
        }
    }
    let rows = site.model.last().seen.rows.clone();
    for from in all {
        a_copy_has(site, from..from + 1, None, &rows)?;
    }
    Ok(())
}

fn restores_a_sample(site: &mut Site, seed: u64, rng: &mut Rng) -> Checked<()> {
    // A copy costs as much as most of the history, so make only one: either of an offered moment, or of the end of the archive from a single
    // repository.
    let offered = site.offered()?;
    match pick(&offered, rng.next()) {
        Some(at) if rng.per_mille(600) => {
            let rows = site.model.rows_then(at).clone();
            let restore_spec = site.restore_spec(at, rng.next());
            a_copy_has(site, 0..site.repositories.len(), Some(&restore_spec), &rows)?;
        }
        _ => {
            let rows = site.model.last().seen.rows.clone();
            let from = usize::try_from(rng.next()).unwrap() % site.repositories.len();
            a_copy_has(site, from..from + 1, None, &rows)?;
        }
    }
    // Users are most likely to ask for the last moment before an upgrade, and no client commit follows it.
    let before = &site.offered_before_upgrade;
    let (any, last) = (pick(before, rng.next()), before.last().copied());
    if let Some(at) = if seed.is_multiple_of(2) { any } else { last } {
        let (restore_spec, rows) = (site.restore_spec(at, 0), site.model.rows_then(at).clone());
        a_copy_has(site, 0..site.repositories.len(), Some(&restore_spec), &rows)?;
    }
    Ok(())
}

/// Checks that a time that is not offered is refused before anything is changed. The time is before the oldest kept backup, or in the future.
fn refuses_what_is_gone(site: &mut Site, rng: &mut Rng) -> Checked<()> {
    // Leave out the second in which a backup completed. Only an attempt can show whether such a time is restorable.
    let offered = site.offered_or_just_before(1_000_000)?;
    let gone: Vec<usize> = site
        .model
        .all()
        .filter(|at| !offered.contains(at))
        .collect();
    let time = match pick(&gone, rng.next()) {
        Some(at) if rng.per_mille(500) => written(site.model.mark(at).seen.at),
        _ => "2100-01-01 00:00:00+00:00".to_owned(),
    };
    site.refuses(&json!({"target_time": time}), "cannot be restored")
}

/// Checks that a new cluster, restored to `restore_spec` or to the end of the archive, has the `expected` rows.
pub(crate) fn a_copy_has(
    site: &mut Site,
    from: Range<usize>,
    restore_spec: Option<&RestoreSpec>,
    expected: &Rows,
) -> Checked<()> {
    let of = restore_spec.map_or("the end of the archive".to_owned(), |restore_spec| {
        format!("{} {}", restore_spec.kind, restore_spec.value)
    });
    let of = format!("a new cluster of {of} from repository {}", from.start + 1);
    let dirs = site.repositories[from].iter().map(|it| it.dir.clone());
    match restore(&dirs.collect::<Vec<_>>(), restore_spec)? {
        Outcome::Restored(rows) if rows == *expected => {
            site.say(&format!("{of} is right"));
            Ok(())
        }
        Outcome::Restored(rows) => {
            let (rows, expected) = (shown(&rows), shown(expected));
            Err(format!("{of} has {rows} instead of {expected}"))
        }
        Outcome::Refused(reason) => Err(format!("{of} is offered, and: {reason}")),
    }
}
