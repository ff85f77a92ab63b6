//! Tests `docker/overlay/Dockerfile` on a stand-in for the official `postgres` image, with conda-forge's PostgreSQL 16. The binary comes from the
//! image under test, so the stage that compiles it does not run.

use std::process::Command;

use serde_json::Value;
use testkit::members::Member as _;

use crate::cluster::{Cluster, Node, Store, TIMEOUT};
use crate::docker::{docker, image, try_run_once, wait_until};

const BASE: &str = "howdah-test:stand-in";
/// Built as the published image of version 16 is.
const PUBLISHED: &str = "howdah-test:overlay-pg16";
/// Built without being told the base's version, as a user's is.
const OWN: &str = "howdah-test:overlay";

/// Runs a script of the repository, and returns its output.
fn script(words: &[&str], variables: &[(&str, &str)]) -> String {
    let output = Command::new(format!("{}/{}", env!("CARGO_MANIFEST_DIR"), words[0]))
        .args(&words[1..])
        .envs(variables.iter().copied())
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{words:?}: {said}");
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

fn build_images() {
    let programs = script(
        &[
            "tests/support/install/conda.sh",
            "postgresql-16",
            "postgresql=16",
        ],
        &[],
    );
    let prefix = programs.strip_suffix("/bin").unwrap();
    docker(&[
        "build",
        "--quiet",
        concat!(
            "--file=",
            env!("CARGO_MANIFEST_DIR"),
            "/tests/containers/e2e/overlay/Dockerfile"
        ),
        &format!("--build-arg=BASE={}", script(&["docker/base.sh"], &[])),
        &format!("--build-arg=PREFIX={prefix}"),
        &format!("--tag={BASE}"),
        prefix,
    ]);
    let folder = tempfile::tempdir().unwrap();
    let binary = folder.path().join("howdah");
    let binary = binary.to_str().unwrap();
    let source = docker(&["create", &image()]);
    docker(&["cp", &format!("{source}:/usr/local/bin/howdah"), binary]);
    docker(&["rm", "-v", &source]);
    let variables = [
        ("BASE", BASE),
        ("BINARY", binary),
        ("PG_MAJOR", "16"),
        ("QUIET", "1"),
    ];
    script(&["docker/image.sh", "howdah", PUBLISHED], &variables);
    script(&["docker/image.sh", "overlay", OWN], &variables);
}

fn settings_of(image: &str) -> Value {
    serde_json::from_str(&docker(&[
        "image",
        "inspect",
        "-f",
        "{{json .Config}}",
        image,
    ]))
    .unwrap()
}

#[test]
fn a_cluster_runs_on_a_base_of_the_official_family_and_keeps_its_data() {
    build_images();
    let (ours, overlay) = (settings_of(&image()), settings_of(OWN));
    for key in [
        "Volumes",
        "User",
        "Entrypoint",
        "Cmd",
        "StopSignal",
        "Healthcheck",
        "ExposedPorts",
        "WorkingDir",
    ] {
        assert_eq!(overlay[key], ours[key], "{key}");
    }
    let tools = "pgbackrest version && pgbouncer --version && cat /etc/private";
    try_run_once(&[OWN, "sh", "-c", tools]).unwrap();

    let mut cluster = Cluster::start_without_waiting("overlay", Store::Raft, 0, &[]);
    let mounts = [1, 2, 3].map(|number| {
        let volume = cluster.lab.volume(&format!("data{number}"));
        format!("--volume={volume}:/var/lib/postgresql")
    });
    let start = |cluster: &Cluster| -> Vec<Node> {
        let members = [OWN, OWN, PUBLISHED].into_iter().zip(&mounts).zip(1..);
        let variables = [
            "PATRONI_SYNCHRONOUS_MODE=quorum",
            "PATRONI_POOLER_LISTEN=*:6432",
            "REPLACED=new",
        ];
        members
            .map(|((image, mount), number)| {
                let options = [mount, "--read-only", "--cap-drop=ALL"];
                cluster.start_member_of(image, number, 3, &variables, &options)
            })
            .collect()
    };
    cluster.nodes = start(&cluster);
    cluster.await_healthy();
    let old = cluster.primary().clone();
    assert!(old.sql("show server_version").unwrap().starts_with("16."));
    assert_eq!(
        old.sql("select said from base").unwrap(),
        "16, it's kept, new"
    );
    old.sql("create table kept as select 'a=>1'::hstore as pairs")
        .unwrap();

    let target = cluster.others(&old)[0].clone();
    wait_until("the switchover succeeds", TIMEOUT, || {
        let words = [
            "patronictl",
            "switchover",
            "--force",
            "--candidate",
            target.name(),
        ];
        old.container.exec(&words).is_ok() || target.is_primary()
    });
    target.await_writable();
    assert_eq!(
        target.sql("show shared_preload_libraries").unwrap(),
        "auto_explain"
    );
    wait_until("the pooler reaches the new primary", TIMEOUT, || {
        let pooler = format!(
            "postgres://postgres:{}@127.0.0.1:6432/postgres",
            old.password
        );
        let write = "update kept set pairs = 'a=>2'";
        cluster.nodes[0]
            .container
            .exec(&["psql", &pooler, "-c", write])
            .is_ok()
    });

    // This also removes anonymous volumes, such as one that the base declares.
    for node in &cluster.nodes {
        docker(&["rm", "-fv", &node.container.full]);
    }
    cluster.nodes = start(&cluster);
    cluster.await_healthy();
    assert_eq!(
        cluster
            .primary()
            .sql("select pairs->'a' from kept")
            .unwrap(),
        "2"
    );
}
