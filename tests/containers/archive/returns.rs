//! In-place restores of the cluster, and its responses to targets that cannot be restored.

use std::fs;

use serde_json::{Value, json};
use testkit::members::Member as _;

use crate::ask::{Checked, Seen, backups, look, ranges, within, written};
use crate::model::{Rows, Time, shown};
use crate::repository::New;
use crate::site::{Site, WRITES_MEANWHILE, pick};

/// A recovery target: its kind and its value.
#[derive(Debug, Clone)]
pub(crate) struct RestoreSpec {
    pub(crate) kind: &'static str,
    pub(crate) value: String,
}

impl RestoreSpec {
    fn body(&self) -> Value {
        json!({ format!("target_{}", self.kind): self.value })
    }
}

impl Site {
    /// The marks whose times are in a range that the cluster offers for restore.
    pub(crate) fn offered(&self) -> Checked<Vec<usize>> {
        self.offered_or_just_before(0)
    }

    /// Like `offered`, but also with the marks up to `margin` microseconds before a range.
    pub(crate) fn offered_or_just_before(&self, margin: Time) -> Checked<Vec<usize>> {
        let mut ranges = ranges(&backups(self.node()))?;
        // A restore archives all WAL before it checks its target, which extends the last range.
        if let Some((_, end)) = ranges.last_mut() {
            *end = i64::MAX;
        }
        let is_offered = |at: &usize| {
            let at = self.model.mark(*at).seen.at;
            ranges
                .iter()
                .any(|(from, to)| (*from - margin..=*to).contains(&at))
        };
        Ok(self.model.all().filter(is_offered).collect())
    }

    /// A recovery target for the mark `at`. Restore points and WAL positions can only name marks in the current history.
    pub(crate) fn restore_spec(&self, at: usize, choice: u64) -> RestoreSpec {
        let mark = self.model.mark(at);
        let is_present = self.model.is_present(at);
        let (kind, value) = match (&mark.name, choice % 4) {
            (Some(name), 0 | 1) if is_present => ("name", name.clone()),
            (_, 0) if is_present => ("lsn", format!("0/{:X}", mark.seen.position)),
            _ => ("time", written(mark.seen.at)),
        };
        RestoreSpec { kind, value }
    }

    /// Every recovery target for the mark `at`: its time and, in the current history, its WAL position and its name.
    pub(crate) fn restore_specs(&self, at: usize) -> Vec<RestoreSpec> {
        let mark = self.model.mark(at);
        let mut targets = vec![("time", written(mark.seen.at))];
        if self.model.is_present(at) {
            targets.push(("lsn", format!("0/{:X}", mark.seen.position)));
            targets.extend(mark.name.clone().map(|name| ("name", name)));
        }
        let spec = |(kind, value)| RestoreSpec { kind, value };
        targets.into_iter().map(spec).collect()
    }

    /// Restores the cluster to one of the moments that it offers.
    pub(crate) fn restore_in_place(&mut self, choice: u64) -> Checked<()> {
        let offered = match self.offered() {
            Ok(offered) => offered,
            Err(_) if !self.is_healthy() => Vec::new(),
            Err(reason) => return Err(reason),
        };
        let Some(target) = pick(&offered, choice / 4) else {
            self.say("has nothing to go back to");
            return Ok(());
        };
        let restore_spec = self.restore_spec(target, choice).body();
        let rows = self.model.rows_then(target).clone();
        self.go_back(&restore_spec, target, &rows)
    }

    /// Undoes the last restore. Expects a refusal if there is none, or if all backups from before it have expired.
    pub(crate) fn undo(&mut self) -> Checked<()> {
        let restore_spec = json!({"undo": true});
        let ranges = ranges(&backups(self.node())).unwrap_or_default();
        let has_expired = |target: &usize| {
            let after_restore = self.model.mark(target + 1).seen.at;
            let is_later = |(from, _): &(Time, Time)| *from > after_restore;
            self.keep.is_some() && self.is_healthy() && ranges.first().is_some_and(is_later)
        };
        let Some(target) = self.model.before_restore().filter(|it| !has_expired(it)) else {
            return self.refuses(&restore_spec, "no restore to undo");
        };
        let rows = self.model.mark(target).seen.rows.clone();
        self.go_back(&restore_spec, target, &rows)
    }

    pub(crate) fn go_back(
        &mut self,
        restore_spec: &Value,
        target: usize,
        expected: &Rows,
    ) -> Checked<()> {
        self.say(&format!("is asked for {restore_spec}"));
        let (is_healthy, left) = (self.is_healthy(), self.model.last().seen.timeline);
        let asked = self
            .node()
            .ask("POST", "/restore", &restore_spec.to_string());
        let (status, text) = asked.ok_or("no answer to a restore")?;
        let mut expected = expected.clone();
        let end = match status {
            202 => self.await_restore(target, &mut expected)?,
            _ => json!({"failed": text}),
        };
        if let Some(reason) = end["failed"].as_str() {
            if is_healthy {
                return Err(format!(
                    "{restore_spec} is offered, and not restored: {reason}"
                ));
            }
            self.is_untouched()?;
            self.say(&format!("is not restored: {reason}"));
            return Ok(());
        }
        let rows = self.await_writes()?;
        if &rows - &self.unsure != &expected - &self.unsure {
            let (rows, expected) = (shown(&rows), shown(&expected));
            return Err(format!(
                "the cluster went back to {restore_spec}, and has {rows} instead of {expected}"
            ));
        }
        let kept = end["kept"].as_str().unwrap();
        fs::remove_dir_all(kept).map_err(|error| format!("{kept}: {error}"))?;
        let seen = look(self.node(), &[])?;
        if seen.timeline <= left {
            return Err(format!(
                "the restore went from timeline {left} to {}",
                seen.timeline
            ));
        }
        self.is_back(target, seen);
        self.say("is back");
        // A backup must follow the restore. Without it, later restores would have to replay WAL from before this one.
        match is_healthy {
            true => self.await_backups(New::Exactly(1)),
            false => Ok(()),
        }
    }

    /// Keeps writing until the restore has ended. Rows that are committed on the restored cluster are added to `expected`.
    fn await_restore(&mut self, target: usize, expected: &mut Rows) -> Checked<Value> {
        let epoch = self.model.epoch();
        let mut written = 0;
        within(self.time_limit, "the restore ends", || {
            if written < WRITES_MEANWHILE {
                written += 1;
                let row = self.next_row();
                match look(self.node(), &[&format!("INSERT INTO kept VALUES ({row})")]) {
                    Ok(seen) if seen.timeline == self.model.last().seen.timeline => {
                        self.model.go_on(seen);
                    }
                    Ok(seen) => self.is_back(target, seen),
                    Err(_) => drop(self.unsure.insert(row)),
                }
                if self.model.epoch() > epoch {
                    expected.insert(row);
                }
            }
            let told = backups(self.node())["restore"].clone();
            let is_over = told["kept"].is_string() || told["failed"].is_string();
            is_over.then_some(told)
        })
    }

    /// Records a state that was seen after the restore. Only the first such state counts as a restore in the model.
    fn is_back(&mut self, target: usize, seen: Seen) {
        match seen.timeline == self.model.last().seen.timeline {
            true => self.model.go_on(seen),
            false => self.model.go_back(target, seen),
        }
    }

    /// Checks that the restore is refused and changes nothing. If the repositories are healthy, the reason must contain `because`.
    pub(crate) fn refuses(&mut self, restore_spec: &Value, because: &str) -> Checked<()> {
        let asked = self
            .node()
            .ask("POST", "/restore", &restore_spec.to_string());
        let (status, text) = asked.ok_or("no answer to a restore")?;
        if status == 202 || (self.is_healthy() && !text.contains(because)) {
            return Err(format!(
                "{restore_spec} is not offered, and: {status} {text}"
            ));
        }
        self.is_untouched()?;
        self.say(&format!("refuses {restore_spec}"));
        Ok(())
    }

    fn is_untouched(&self) -> Checked<()> {
        let expected = &self.model.last().seen.rows;
        let rows = self.await_writes()?;
        match rows == *expected {
            true => Ok(()),
            false => Err(format!(
                "a restore was refused, and there are {} instead of {}",
                shown(&rows),
                shown(expected)
            )),
        }
    }
}
