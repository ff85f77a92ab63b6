//! Prints the results: a table of the shared cases, a table of the server-failure cases that each store implements separately, and a list of the
//! cases that only one store has. No cell may be empty: if a case does not apply to a store, a reason must be given.

use std::io::Write;

/// The result of one case on one store.
pub(crate) enum Verdict {
    Passed,
    /// The store lacks the feature that the case tests.
    DoesNotApply(&'static str),
    /// The arguments select other cases.
    LeftOut,
    Failed(String),
    /// The case could not be run, which counts as a failure.
    NotRun(String),
}

/// One case on one store.
pub(crate) struct Line {
    pub(crate) store: &'static str,
    pub(crate) case: &'static str,
    /// Whether the case is specific to the store, and not part of the shared suite.
    pub(crate) own: bool,
    pub(crate) verdict: Verdict,
}

impl Line {
    fn cell(&self) -> &'static str {
        match self.verdict {
            Verdict::Passed => "ok",
            Verdict::DoesNotApply(_) => "n/a",
            Verdict::LeftOut => "left out",
            Verdict::Failed(_) => "FAILED",
            Verdict::NotRun(_) => "NOT RUN",
        }
    }

    /// The store without its variants ("etcd3-tls" is etcd3).
    fn family(&self) -> &'static str {
        self.store
            .split_once('-')
            .map_or(self.store, |(family, _)| family)
    }

    fn applies(&self) -> bool {
        !matches!(self.verdict, Verdict::DoesNotApply(_) | Verdict::LeftOut)
    }

    fn is_bad(&self) -> bool {
        matches!(self.verdict, Verdict::Failed(_) | Verdict::NotRun(_))
    }
}

/// Why a store does not implement a server-failure case that other stores have.
fn reason_not_applicable(family: &str, case: &str) -> Option<&'static str> {
    Some(match (family, case) {
        ("memory", _) => "it has no server",
        ("consul", "server_after_server_fails" | "black_holed_server") => {
            "members talk to one agent"
        }
        ("consul", "servers_are_discovered") => "the agent knows the servers",
        ("consul" | "raft" | "zookeeper", "forgotten_history") => {
            "it tells how things are, not what has changed"
        }
        ("kubernetes", "restarted_server") => {
            "the API server keeps nothing; see restart_amid_an_election"
        }
        ("kubernetes", "lost_answer_is_read_back") => "see retriable_statuses_are_tried_again",
        ("zookeeper", "lost_answer_is_read_back") => {
            "a write follows a read on the same connection; see answers_lost"
        }
        ("raft", "lost_answer_is_read_back") => "a repeated request is recognised and done once",
        ("raft", "what_python_nodes_see" | "python_holds_and_lets_go") => {
            "it does not speak Patroni's protocol"
        }
        ("raft", "history_begins_anew") => "who has lost its disk joins as a new node",
        ("raft", "restarted_server") => "see server_after_server_fails",
        ("raft", "servers_are_discovered") => "all nodes are configured",
        ("raft", "unknown_authority_is_an_error") => "it has a password, no certificates",
        _ => return None,
    })
}

/// Removes duplicates and keeps the order of first appearance.
fn distinct(names: impl Iterator<Item = &'static str>) -> Vec<&'static str> {
    let mut found = Vec::new();
    for name in names {
        if !found.contains(&name) {
            found.push(name);
        }
    }
    found
}

/// Prints the tables, the reasons for failures, and the totals. Returns `true` if at least one case ran, none failed and no cell is empty.
pub(crate) fn print(lines: &[Line]) -> bool {
    let mut out = std::io::stdout().lock();
    let empty = write(&mut out, lines);
    let failed = lines.iter().filter(|line| line.is_bad()).count() + empty;
    // Cases that do not apply are left out of the total, because they have not passed.
    let apply = lines.iter().filter(|line| line.applies()).count();
    let is_left_out = |line: &&Line| matches!(line.verdict, Verdict::LeftOut);
    let left_out = lines.iter().filter(is_left_out).count();
    let _ = writeln!(
        out,
        "\n{} more do not apply",
        lines.len() - apply - left_out
    );
    let _ = writeln!(out, "{left_out} are left out");
    let _ = writeln!(out, "{} cases, {failed} failed", apply + empty);
    failed == 0 && apply > 0
}

/// Writes the tables and the failures. Returns the number of empty cells.
fn write(out: &mut impl Write, lines: &[Line]) -> usize {
    let shared = || lines.iter().filter(|line| !line.own);
    let stores = distinct(shared().map(|line| line.store));
    let _ = write!(out, "{:<38}", "case");
    for store in &stores {
        let _ = write!(out, " {store:<13}");
    }
    let _ = writeln!(out);
    let mut empty = 0;
    for case in distinct(shared().map(|line| line.case)) {
        let _ = write!(out, "{case:<38}");
        for store in &stores {
            let line = shared().find(|line| line.case == case && line.store == *store);
            empty += usize::from(line.is_none());
            let _ = write!(out, " {:<13}", line.map_or("EMPTY", Line::cell));
        }
        let _ = writeln!(out);
    }
    empty += write_own(out, lines);
    for line in lines {
        if let Verdict::DoesNotApply(reason) = &line.verdict {
            let _ = writeln!(out, "n/a     {} {}: {reason}", line.store, line.case);
        }
    }
    // Failures come last and in the format of Rust's test harness, so that the end of a log shows them.
    for line in lines {
        if let Verdict::Failed(reason) | Verdict::NotRun(reason) = &line.verdict {
            let (store, case) = (line.store, line.case);
            let _ = writeln!(out, "test {store}::{case} ... FAILED");
            let _ = writeln!(out, "    {}: {reason}", line.cell());
        }
    }
    empty
}

/// Writes the store-specific cases. Those that several stores implement under one name share a table. Returns the number of empty cells.
fn write_own(out: &mut impl Write, lines: &[Line]) -> usize {
    let own = |case: &'static str| {
        lines
            .iter()
            .filter(move |line| line.own && line.case == case)
    };
    let cases = distinct(lines.iter().filter(|line| line.own).map(|line| line.case));
    let (shared, alone): (Vec<_>, Vec<_>) = cases
        .into_iter()
        .partition(|case| distinct(own(case).map(Line::family)).len() > 1);
    let families = distinct(lines.iter().map(Line::family));
    let mut empty = 0;
    let mut excuses = Vec::new();
    if !shared.is_empty() {
        let _ = write!(out, "\n{:<38}", "what servers go through");
        for family in &families {
            let _ = write!(out, " {family:<13}");
        }
        let _ = writeln!(out);
    }
    for case in shared {
        let _ = write!(out, "{case:<38}");
        for family in &families {
            let here = || own(case).filter(|line| line.family() == *family);
            let started = || {
                let mut all = lines.iter().filter(|line| line.family() == *family);
                all.any(|line| !matches!(line.verdict, Verdict::NotRun(_)))
            };
            let cell = if let Some(line) = here().find(|line| line.is_bad()).or(here().next()) {
                line.cell()
            } else if let Some(reason) = reason_not_applicable(family, case) {
                excuses.push((*family, case, reason));
                "n/a"
            } else if !started() {
                "NOT RUN"
            } else {
                empty += 1;
                "EMPTY"
            };
            let _ = write!(out, " {cell:<13}");
        }
        let _ = writeln!(out);
    }
    let _ = writeln!(out);
    for line in alone.into_iter().flat_map(own) {
        let _ = writeln!(out, "{:<38} {}: {}", line.case, line.store, line.cell());
    }
    // Print one line per store and reason.
    for family in families {
        let mine: Vec<_> = excuses.iter().filter(|it| it.0 == family).collect();
        for reason in distinct(mine.iter().map(|it| it.2)) {
            let cases = mine.iter().filter(|it| it.2 == reason).map(|it| it.1);
            let cases: Vec<&str> = cases.collect();
            let _ = writeln!(out, "n/a     {family} {}: {reason}", cases.join(", "));
        }
    }
    empty
}
