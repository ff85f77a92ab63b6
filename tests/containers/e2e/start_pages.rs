//! Runs the commands of docs/try-it.md and docs/connecting.md that `compose`, `test_cluster` and `pools` do not.

use crate::docker::{Container, Lab, image, wait_until};
use crate::hosts::Switch;
use crate::manual::commands;
use crate::port::free_port;
use crate::production::{PASSWORD, PATIENCE, start_three};
use testkit::shell::shell;

/// Gives the page's containers and volumes names of this lab's own, and runs the commands.
fn run(lab: &Lab, commands: &str) -> String {
    let (own, image) = (lab.network(), image());
    let changes = [
        ("docker network create pg\n", String::new()),
        ("--network pg ", format!("--network {own} ")),
        ("--name ", format!("--label {} --name {own}-", lab.label())),
        (" -v ", format!(" -v {own}-")),
        ("docker exec ", format!("docker exec {own}-")),
        ("--rm howdah ", format!("--rm {image} ")),
        (" howdah\n", format!(" {image}\n")),
    ];
    shell(
        &changes
            .iter()
            .fold(commands.to_owned(), |text, (old, new)| {
                text.replace(old, new)
            }),
    )
    .unwrap()
}

fn expect(lab: &Lab, name: &str) -> Container {
    let container = Container {
        name: name.to_owned(),
        full: lab.volume(name),
    };
    lab.adopt(&container);
    container
}

#[test]
fn one_member() {
    let (lab, port) = (Lab::new("try-one"), free_port());
    expect(&lab, "db");
    let start = commands("try-it", "One member")[0]
        .replace("-p 5432:", &format!("-p 127.0.0.1:{port}:"))
        .replace(
            "localhost/app",
            &format!("localhost:{port}/app -c 'CREATE TABLE t ()'"),
        );
    assert!(run(&lab, &start).contains("CREATE TABLE"));
    assert!(run(&lab, &commands("try-it", "Connect as the superuser")[0]).contains("superuser"));
}

#[test]
fn three_members() {
    let lab = Lab::new("try-three");
    let [first, ..] = ["pg1", "pg2", "pg3"].map(|name| expect(&lab, name));
    assert!(run(&lab, &commands("try-it", "Three members")[0]).contains("Leader"));
    wait_until("both standbys confirm commits", PATIENCE, || {
        first
            .exec(&["patronictl", "list"])
            .is_ok_and(|it| it.matches("Quorum Standby").count() == 2)
    });
}

#[test]
fn both_connection_strings_reach_the_primary() {
    let lab = Lab::new("connect");
    let switch = Switch::new(&lab);
    let hosts = start_three(&lab, &switch);
    let printed = hosts[0].run("docker exec db patronictl certificate --router >root.crt\n");
    let [router, beside] = commands("connecting", "Run a router beside the application")
        .try_into()
        .unwrap();
    assert!(printed.contains(beside.trim()), "{printed}");
    expect(&lab, "db-router");
    let router = router.replace(
        "--network host",
        &format!("--network container:{}", switch.machine.full),
    );
    run(
        &lab,
        &router.replace("howdah howdah", &format!("{} howdah", image())),
    );
    for url in [&beside, &commands("connecting", "List the members")[0]] {
        let psql = [
            "env",
            &format!("PGPASSWORD={PASSWORD}"),
            "psql",
            "-w",
            url.trim(),
            "-c",
            "CREATE TABLE IF NOT EXISTS t ()",
        ];
        wait_until(url, PATIENCE, || switch.machine.exec(&psql).is_ok());
    }
}
