//! `compose/rollout.sh` from the last release, and with an external store.

use std::fs;

use testkit::releases::LastImage;

use super::{Checkout, MEMBERS, ROOT};
use crate::docker::{Lab, image, wait_until};
use crate::hosts::shell;
use crate::production::PATIENCE;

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
    let old = file_of("$(cat tests/released/last.txt)", &released.0);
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
