//! A model of the cluster's rows at each moment: a tree of the states that were seen between writes.
//!
//! A failover to a lagging standby leaves a branch with the lost rows. A restore also leaves a branch, but that one stays restorable, because a
//! target time refers to the cluster as it was at that time.

use std::collections::BTreeSet;

use crate::ask::Seen;

/// The numbers in the table `kept`, which is the cluster's only data.
pub(crate) type Rows = BTreeSet<u32>;

/// Microseconds since 1970.
pub(crate) type Time = i64;

/// A state that was seen between writes. It is a node of the tree.
#[derive(Debug, Clone)]
pub(crate) struct Mark {
    pub(crate) seen: Seen,
    /// The restore point that was made here.
    pub(crate) name: Option<String>,
    /// The mark from which the cluster continued to this one.
    parent: Option<usize>,
    /// How many restores preceded this mark.
    epoch: usize,
}

/// The history of one cluster.
#[derive(Debug)]
pub(crate) struct Model {
    /// All marks in chronological order.
    marks: Vec<Mark>,
    /// The first mark of the current major version.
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

    /// How many restores the cluster has had.
    pub(crate) fn epoch(&self) -> usize {
        self.last().epoch
    }

    /// Records a state that follows the newest mark.
    pub(crate) fn go_on(&mut self, seen: Seen) {
        self.add(self.newest(), seen, 0);
    }

    /// Records that the newest mark is the first after an upgrade, which starts a new WAL history.
    pub(crate) fn upgrade(&mut self) {
        self.version_begins = self.newest();
    }

    pub(crate) fn name(&mut self, name: String) {
        let newest = self.newest();
        self.marks[newest].name = Some(name);
    }

    /// Records a failover to a standby that had the state of the mark `from`.
    pub(crate) fn fail_over(&mut self, from: usize, seen: Seen) {
        let newest = self.newest();
        let lost_nothing = self.marks[newest].seen.rows == seen.rows;
        self.add(if lost_nothing { newest } else { from }, seen, 0);
    }

    /// Records a restore to the mark `to`.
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

    /// Whether the mark `from` is `to` or one of its ancestors.
    fn leads(&self, from: usize, to: usize) -> bool {
        let way = std::iter::successors(Some(to), |at| self.marks[*at].parent);
        way.take_while(|at| *at >= from).any(|at| at == from)
    }

    /// Whether the mark is in the cluster's current history, which is where restore points and WAL positions are looked up.
    pub(crate) fn is_present(&self, at: usize) -> bool {
        at >= self.version_begins && self.leads(at, self.newest())
    }

    /// The last mark before the latest restore. A restore from before an upgrade cannot be undone.
    pub(crate) fn before_restore(&self) -> Option<usize> {
        let epoch = self.last().epoch.checked_sub(1)?;
        let last = self.all().rfind(|at| self.marks[*at].epoch == epoch);
        last.filter(|at| *at >= self.version_begins)
    }

    /// The rows expected after a restore to the time of the mark `at`. They differ from the mark's own rows if a later failover lost some.
    pub(crate) fn rows_then(&self, at: usize) -> &Rows {
        let mut epoch = self.all().skip(at);
        let is_same = |it: &usize| self.marks[*it].epoch == self.marks[at].epoch;
        let end = epoch.clone().take_while(is_same).last().unwrap_or(at);
        let kept = epoch.find(|it| self.leads(*it, end)).unwrap_or(end);
        &self.marks[kept].seen.rows
    }
}

/// Formats rows as ranges, such as `1-4,7`.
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

/// Parses the output of `string_agg`.
pub(crate) fn read(text: &str) -> Rows {
    text.split(',').filter_map(|it| it.parse().ok()).collect()
}
