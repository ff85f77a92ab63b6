//! `compose/rollout.sh` from the last release, with an external store, beside an application, and with a changed network.

use std::fs;

use testkit::releases::LastImage;

use super::{Checkout, MEMBERS, ROOT};
use crate::docker::{Lab, image, wait_until};
use crate::production::PATIENCE;
use testkit::shell::shell;

impl Checkout {
    fn write_file(&self, text: &str) {
        fs::write(self.folder.path().join("compose.yaml"), text).unwrap();
    }

    fn roll_out(&self) -> Result<String, String> {
        self.run("compose/rollout.sh")
    }
}

#[test]
fn the_last_releases_file_and_image_are_replaced_and_come_back() {
    let released = LastImage::build(&Lab::new("rollout"));
    let file_of = |commit: &str, image: &str| {
        let text = shell(&format!("cd '{ROOT}' && git show {commit}:compose.yaml")).unwrap();
        text.replace("${HOWDAH_IMAGE:-howdah}", image)
    };
    let old = file_of("$(cat tests/support/released/last.txt)", &released.0);
    let new = file_of("", &image());
    let demo = Checkout::new("update", "");
    demo.write_file(&old);
    demo.up("demo");
    demo.sql("demo", "CREATE TABLE kept ()").unwrap();
    for file in [new, old] {
        demo.write_file(&file);
        demo.roll_out().unwrap();
        demo.await_check(|said| said.is_ok());
        let login = "PGPASSWORD=$(cat /secret/monitor) psql -w -h howdah1 -U monitor app -c SELECT";
        demo.compose(&format!("exec -T howdah1 sh -c '{login}'"))
            .unwrap();
        demo.sql("demo", "TABLE kept").unwrap();
    }
}

/// Such a store forgets a member, and no list names it.
#[test]
fn a_member_that_an_external_store_has_forgotten_is_missed() {
    let passwords =
        ["SUPERUSER", "REPLICATION", "APPLICATION"].map(|it| format!("PATRONI_{it}_PASSWORD=demo"));
    let variables = format!("HOWDAH_IMAGE={}\n{}", image(), passwords.join("\n"));
    let demo = Checkout::new("external", &variables);
    // Neither a job that has ended nor the router is a member, although both have the members' image.
    let job = format!(
        "services:\n  job: {{image: '{}', command: 'true'}}\n",
        image()
    );
    let file = fs::read_to_string("compose/etcd.yml").unwrap();
    let file = file.replace("services:\n", &job);
    demo.write_file(&file);
    demo.compose("up -d").unwrap();
    let await_standbys = |count: usize| {
        wait_until("the standbys are listed", PATIENCE, || {
            let members = demo.ctl("list -f tsv").unwrap_or_default();
            members.matches("\tstreaming\t").count() == count && members.contains("\tLeader\t")
        });
    };
    await_standbys(2);
    let variable = "PATRONI_SCOPE: demo\n    PATRONI_LOG_LEVEL: WARNING";
    demo.write_file(&file.replace("PATRONI_SCOPE: demo", variable));

    let containers = || MEMBERS.map(|it| demo.compose(&format!("ps -aq {it}")).unwrap());
    let before = containers();
    for (fault, cure) in [("stop", "start"), ("pause", "unpause")] {
        demo.compose(&format!("{fault} howdah3")).unwrap();
        await_standbys(1);
        let refused = demo.roll_out().unwrap_err();
        assert!(refused.contains("howdah3 does not answer"), "{refused}");
        assert_eq!(containers(), before);
        demo.compose(&format!("{cure} howdah3")).unwrap();
        await_standbys(2);
    }
    demo.roll_out().unwrap();
    assert!(containers().iter().all(|it| !before.contains(it)));
    demo.sql("demo", "CREATE TABLE written ()").unwrap();
}

/// One member and a router, with an application that waits for its migration.
fn shop(release: u32, migration: &str) -> String {
    let image = image();
    format!(
        "services:
  db:
    image: {image}
    environment: {{POSTGRES_PASSWORD: demo}}
    networks: [default]
  router:
    image: {image}
    command: [howdah, router]
    environment: {{PATRONI_ROUTER_MEMBERS: 'db:8008', RELEASE: '{release}'}}
    networks: [default]
  shop:
    image: {image}
    stop_signal: SIGKILL
    entrypoint: [sh, -c, 'echo release {release}; exec sleep 600']
    depends_on: {{migration: {{condition: service_completed_successfully}}}}
  migration:
    image: {image}
    entrypoint: [sh, -c, 'sleep 2; {migration}']
"
    )
}

fn start_shop(name: &str) -> Checkout {
    let demo = Checkout::new(name, "");
    demo.write_file(&shop(1, "true"));
    demo.compose("up -d").unwrap();
    wait_until("the member leads", PATIENCE, || {
        demo.compose("exec -T db howdah healthcheck primary")
            .is_ok()
    });
    demo
}

#[test]
fn an_application_starts_only_after_its_migration() {
    let demo = start_shop("migration");
    let runs = |release: &str| demo.compose("logs shop").unwrap().contains(release);
    let router = || demo.compose("ps -q router").unwrap();
    let before = router();
    demo.write_file(&shop(2, "false"));
    let refused = demo.roll_out().unwrap_err();
    assert!(refused.contains("the other services"), "{refused}");
    assert!(!runs("release 2") && router() != before, "{refused}");
    demo.write_file(&shop(3, "true"));
    demo.roll_out().unwrap();
    wait_until("the application runs", PATIENCE, || runs("release 3"));
}

#[test]
fn a_network_is_replaced_only_in_two_steps() {
    let demo = start_shop("network");
    let with = |networks: &str| {
        let file = shop(1, "true").replace("[default]", networks);
        demo.write_file(&format!("{file}networks: {{second: {{}}}}\n"));
        demo.roll_out()
    };
    let containers = || ["db", "router"].map(|it| demo.compose(&format!("ps -q {it}")).unwrap());
    let before = containers();
    let refused = with("[second]").unwrap_err();
    assert!(refused.contains("network of db has changed"), "{refused}");
    demo.write_file(&format!(
        "{}networks: {{default: {{internal: true}}}}\n",
        shop(1, "true")
    ));
    // Compose 1 refuses this itself.
    let refused = demo.roll_out().unwrap_err();
    assert!(refused.contains("has changed"), "{refused}");
    assert_eq!(containers(), before);
    demo.compose("exec -T db howdah healthcheck primary")
        .unwrap();

    with("[default, second]").unwrap();
    with("[second]").unwrap();
    assert!(containers().iter().all(|it| !before.contains(it)));
}
