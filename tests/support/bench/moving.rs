//! Measures the time without writes when a live database moves in, beside a switchover of the same cluster under the same client.

use std::time::Duration;

use testkit::containers::moving::{Commit, PROVIDER, Scene};

use crate::docker::wait_until;
use crate::processes::Processes;
use crate::report::Report;
use crate::scene::pass;

const COPY_TIMEOUT: Duration = Duration::from_secs(1800);

const APPLICATION: &str = "CREATE TABLE ledger (n bigint PRIMARY KEY); CREATE FUNCTION work(bigint) RETURNS void LANGUAGE sql AS 'INSERT INTO ledger VALUES ($1)'";

/// Each size is moved once by each route, because a run copies it three times.
pub(crate) fn measure(report: &mut Report, _runs: usize) {
    for (size, scale) in [("100 MB", 7), ("1 GB", 67)] {
        for (route, major) in [("physical", 17), ("logical", 15)] {
            let (pause, switchover, memory) = moved(route, major, scale);
            let ratio = pause / switchover;
            report.fact(
                &format!("the {route} route with {size}, longest time without a write"),
                &format!("{pause:.2} s, {ratio:.1} times a switchover of {switchover:.2} s; the leader's agent has {memory:.0} MB after the verification"),
            );
        }
    }
}

/// Moves `scale` times 100,000 `pgbench` accounts. Returns the pause and the median of three switchovers in seconds, and the agent's memory.
fn moved(route: &str, major: u32, scale: u32) -> (f64, f64, f64) {
    let mut scene = Scene::new("bench-move", major);
    scene.at_source("postgres", "CREATE ROLE app LOGIN PASSWORD 'app-password'");
    scene.at_source("postgres", "CREATE DATABASE app OWNER app");
    scene.at_source("app", &format!("SET ROLE app; {APPLICATION}"));
    scene
        .old
        .shell(&format!("pgbench -qiU app -I dtGvp -s {scale} app"))
        .unwrap();
    scene.at_source("postgres", "CHECKPOINT");
    scene.start_members(3, route, PROVIDER, &[]);
    wait_until("all members have the copy", COPY_TIMEOUT, || {
        pass(Duration::from_secs(3));
        let list = scene.ctl(&["list"]).unwrap_or_default();
        list.lines()
            .filter(|it| it.contains("streaming") && !it.contains("Leader"))
            .count()
            == 2
    });
    scene.await_status("Expected pause");
    scene.await_members();
    scene.start_writing();
    scene.await_commits(true);
    scene.ctl(&["move", "cutover", "--check"]).unwrap();
    let memory = Processes::of(&scene.leader()).memory();
    let pause = longest_gap(&scene, &["move", "cutover", "--force", "--max-pause", "30"]);
    let mut switchovers = [(); 3].map(|()| {
        scene.await_members();
        let leader = scene.leader();
        let next = scene
            .members
            .iter()
            .find(|it| it.name != leader.name)
            .unwrap();
        longest_gap(
            &scene,
            &["switchover", "--force", "--candidate", &next.name],
        )
    });
    scene.hold_client();
    scene.assert_nothing_is_lost();
    switchovers.sort_by(f64::total_cmp);
    (pause, switchovers[1], memory)
}

/// Runs `patronictl`, and returns the longest time between two commits until the cluster takes writes.
fn longest_gap(scene: &Scene, command: &[&str]) -> f64 {
    let before = scene.commits().len() - 1;
    scene.ctl(command).unwrap();
    scene.await_commits(false);
    let gap = |pair: &[Commit]| pair[1].time - pair[0].time;
    scene.commits()[before..]
        .windows(2)
        .map(gap)
        .fold(0.0, f64::max)
}
