//! How long `howdah cluster` takes to start, and how much memory it needs besides PostgreSQL's.

use howdah_support::clock;
use testkit::members::Member as _;

use crate::cluster::{Node, TIMEOUT};
use crate::docker::{Lab, image, wait_until};
use crate::processes::Processes;
use crate::report::Report;

const ROWS: [(&str, &str); 3] = [
    (
        "`docker run` of `howdah cluster` until the first write",
        "s",
    ),
    (
        "the same until both replicas stream and commits wait for them",
        "s",
    ),
    ("memory of all its processes but PostgreSQL's (PSS)", "MB"),
];

pub(crate) fn measure(report: &mut Report, runs: usize) {
    let starts: Vec<[f64; 3]> = (0..runs).map(start).collect();
    for (at, (row, unit)) in ROWS.into_iter().enumerate() {
        report.medians(row, unit, starts.iter().map(|start| start[at]).collect());
    }
}

fn start(_: usize) -> [f64; 3] {
    let lab = Lab::new("bench-cluster");
    let begin = clock::now();
    let db = Node {
        container: lab.run(
            "db",
            &image(),
            &["-e", "POSTGRES_PASSWORD=secret"],
            &["cluster"],
        ),
        password: "secret".to_owned(),
    };
    let seconds = || clock::now().since(begin).as_secs_f64();
    wait_until("the first write", TIMEOUT, || {
        db.sql("create table t ()").is_ok()
    });
    let written = seconds();
    wait_until("it is ready", TIMEOUT, || {
        db.status_of("/readiness") == Some(200)
    });
    [
        written,
        seconds(),
        Processes::of(&db.container).proportional_memory(),
    ]
}
