//! Measures the time without writes during a major upgrade.

use howdah::clock;

use crate::client::{Recorder, longest_gap};
use crate::cluster::{Node, TIMEOUT};
use crate::docker::{Lab, docker, image_of_major, image_with_older};
use crate::report::Report;
use crate::scene::FINE;

const PASSWORD: &str = "bench-secret";

pub(crate) fn measure(report: &mut Report, runs: usize) {
    for (what, scale) in [
        (
            "from PostgreSQL 15 to 17 with 20 MB, longest time without a write",
            1,
        ),
        ("the same with 1.5 GB", 100),
    ] {
        let values = (0..runs).map(|_| without_writes(scale)).collect();
        report.medians(what, "s", values);
    }
}

/// Upgrades a database with `scale` times 100,000 `pgbench` accounts. Returns the longest time without a write, in seconds.
fn without_writes(scale: u32) -> f64 {
    let lab = Lab::new("bench-upgrade");
    let mount = format!("{}:/var/lib/postgresql", lab.volume("data"));
    let secret = format!("PATRONI_SUPERUSER_PASSWORD={PASSWORD}");
    let run = |image: &str| {
        let options = ["-v", &mount, "-e", "PATRONI_SCOPE=b", "-e", &secret];
        let node = Node {
            container: lab.run("one", image, &options, &[]),
            password: PASSWORD.to_owned(),
        };
        node.await_primary();
        node
    };
    let old = run(&image_of_major(15));
    let fill = format!("pgbench -qiU postgres -s {scale} postgres");
    old.container.shell(&fill).unwrap();
    old.container.stop();
    docker(&["rm", &old.container.full]);

    let new = run(&image_with_older(17));
    let recorder = Recorder::every(FINE, &new, &[&new]);
    recorder.written_after(clock::now(), TIMEOUT);
    let upgrade = ["patronictl", "upgrade", "17", "--force"];
    new.container.exec(&upgrade).unwrap();
    recorder.written_after(clock::now(), TIMEOUT);
    longest_gap(&recorder.finish()).as_secs_f64()
}
