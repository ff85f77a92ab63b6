//! What the cluster had at each moment: a tree of the states that were seen while nobody wrote.
//!
//! A failover to a standby that was behind leaves a branch with what is lost. So does the way back to an earlier moment, but that branch stays
//! restorable: a time is one of the cluster as it was then.

use std::collections::BTreeSet;

use crate::ask::Seen;

/// The numbers in the table, which is all that the cluster has.
pub(crate) type Rows = BTreeSet<u32>;

/// Microseconds since 1970.
pub(crate) type Time = i64;

/// A moment in which nobody wrote.
#[derive(Debug, Clone)]
pub(crate) struct Mark {
    pub(crate) seen: Seen,
    /// The restore point that was made here.
    pub(crate) name: Option<String>,
    /// The one from which the cluster went on to this one.
    parent: Option<usize>,
    /// How often the cluster had gone back to an earlier moment by then.
    epoch: usize,
}

/// The history of one cluster.
#[derive(Debug)]
pub(crate) struct Model {
    /// In the order of their times.
    marks: Vec<Mark>,
    /// The first mark of the present major version.
    version_begins: usize,
}

impl Model {
    pub(crate) fn begin(seen: Seen) -> Model {
        let first = Mark {
            seen,
            name: None,
            parent: None,
            epoch: 0,
        };
        Model {
            marks: vec![first],
            version_begins: 0,
        }
    }

    fn newest(&self) -> usize {
        self.marks.len() - 1
    }

    pub(crate) fn all(&self) -> std::ops::Range<usize> {
        0..self.marks.len()
    }

    pub(crate) fn mark(&self, at: usize) -> &Mark {
        &self.marks[at]
    }

    pub(crate) fn last(&self) -> &Mark {
        self.mark(self.newest())
    }

    /// How often the cluster has gone back to an earlier moment.
    pub(crate) fn epoch(&self) -> usize {
        self.last().epoch
    }

    /// The cluster has gone on.
    pub(crate) fn go_on(&mut self, seen: Seen) {
        self.add(self.newest(), seen, 0);
    }

    /// The newest mark is the first after an upgrade, with which the WAL begins anew.
    pub(crate) fn upgrade(&mut self) {
        self.version_begins = self.newest();
    }

    pub(crate) fn name(&mut self, name: String) {
        let newest = self.newest();
        self.marks[newest].name = Some(name);
    }

    /// A standby that had no more than that of this mark has taken over.
    pub(crate) fn fail_over(&mut self, from: usize, seen: Seen) {
        let newest = self.newest();
        let lost_nothing = self.marks[newest].seen.rows == seen.rows;
        self.add(if lost_nothing { newest } else { from }, seen, 0);
    }

    /// The cluster has gone back to this mark.
    pub(crate) fn go_back(&mut self, to: usize, seen: Seen) {
        self.add(to, seen, 1);
    }

    fn add(&mut self, parent: usize, seen: Seen, restores: usize) {
        let mark = Mark {
            seen,
            name: None,
            parent: Some(parent),
            epoch: self.last().epoch + restores,
        };
        self.marks.push(mark);
    }

    /// Whether the cluster went through the one on its way to the other.
    fn leads(&self, from: usize, to: usize) -> bool {
        let way = std::iter::successors(Some(to), |at| self.marks[*at].parent);
        way.take_while(|at| *at >= from).any(|at| at == from)
    }

    /// It is in the history of the cluster as it is now, where names and positions are looked for.
    pub(crate) fn is_present(&self, at: usize) -> bool {
        at >= self.version_begins && self.leads(at, self.newest())
    }

    /// What the cluster had before it last went back. A restore from before an upgrade cannot be undone.
    pub(crate) fn before_restore(&self) -> Option<usize> {
        let epoch = self.last().epoch.checked_sub(1)?;
        let last = self.all().rfind(|at| self.marks[*at].epoch == epoch);
        last.filter(|at| *at >= self.version_begins)
    }

    /// What there is after a restore to the time of this mark: a failover may have lost something of it since.
    pub(crate) fn rows_then(&self, at: usize) -> &Rows {
        let mut epoch = self.all().skip(at);
        let is_same = |it: &usize| self.marks[*it].epoch == self.marks[at].epoch;
        let end = epoch.clone().take_while(is_same).last().unwrap_or(at);
        let kept = epoch.find(|it| self.leads(*it, end)).unwrap_or(end);
        &self.marks[kept].seen.rows
    }
}

/// `1-4,7`.
pub(crate) fn shown(rows: &Rows) -> String {
    let mut spans: Vec<(u32, u32)> = Vec::new();
    for row in rows {
        match spans.last_mut() {
            Some((_, end)) if *end + 1 == *row => *end = *row,
            _ => spans.push((*row, *row)),
        }
    }
    let spans = spans.iter().map(|(begin, end)| match begin == end {
        true => begin.to_string(),
        false => format!("{begin}-{end}"),
    });
    match rows.is_empty() {
        true => "no rows".to_owned(),
        false => spans.collect::<Vec<_>>().join(","),
    }
}

/// Reads what `string_agg` says.
pub(crate) fn read(text: &str) -> Rows {
    text.split(',').filter_map(|it| it.parse().ok()).collect()
}
