//! Three members in the production mode with its defaults, and clients of the connection string that they print.

pub mod application;
pub mod machines;
pub mod wires;

use std::time::Duration;

use serde_json::Value;

use super::docker::{Container, docker_output, image, try_run_once, wait_for};

pub const MEMBERS: [&str; 3] = ["db1", "db2", "db3"];
/// The password of the role `app`.
pub const PASSWORD: &str = "chaos";
const REPAIR_LIMIT: Duration = Duration::from_secs(240);

/// Docker's options for the members of a new cluster: what the production mode requires, and an application's role.
pub fn member_options() -> [String; 5] {
    let secret = try_run_once(&["--network=none", "--entrypoint=howdah", &image(), "secret"]);
    [
        format!("--env=PATRONI_MEMBERS={}", MEMBERS.join(",")),
        format!("--env=PATRONI_SECRET={}", secret.unwrap()),
        format!("--env=PATRONI_APPLICATION_PASSWORD={PASSWORD}"),
        "--env=PATRONI_APPLICATION_USERNAME=app".to_owned(),
        "--no-healthcheck".to_owned(),
    ]
}

/// Waits until one member leads and the others confirm its commits. Returns the leader's index.
pub fn await_whole(members: &[&Container]) -> usize {
    wait_for("the cluster is whole", REPAIR_LIMIT, || {
        let list = members[0].exec(&["patronictl", "list", "-f", "json"]);
        let list: Vec<Value> = serde_json::from_str(&list.ok()?).ok()?;
        let votes = |it: &&Value| it["Role"] == "Quorum Standby" && it["State"] == "streaming";
        let leader = list
            .iter()
            .find(|it| it["Role"] == "Leader" && it["State"] == "running")?;
        let is_whole = list.iter().filter(votes).count() == MEMBERS.len() - 1;
        MEMBERS
            .iter()
            .position(|name| is_whole && leader["Member"] == *name)
    })
}

/// Gives the client the cluster's authority in `/tmp` and a table, and returns the string that `patronictl certificate` prints.
pub fn prepare_client(member: &Container, client: &Container) -> String {
    let printed = docker_output(&["exec", &member.full, "patronictl", "certificate"]);
    let [authority, advice] =
        [printed.stdout, printed.stderr].map(|it| String::from_utf8(it).unwrap());
    let url = advice
        .split_whitespace()
        .find(|it| it.starts_with("postgresql://"))
        .unwrap();
    let script = r#"cd /tmp; echo "$0" >root.crt; PGPASSWORD=$2 psql -w "$1" -c "$3""#;
    client
        .exec(&[
            "sh",
            "-c",
            script,
            &authority,
            url,
            PASSWORD,
            crate::recorder::CREATE_TABLE,
        ])
        .unwrap();
    url.to_owned()
}

/// A connection string for each member's own server.
pub fn direct_strings() -> [String; 3] {
    MEMBERS.map(|name| format!("host={name} user=app sslmode=require connect_timeout=5"))
}
