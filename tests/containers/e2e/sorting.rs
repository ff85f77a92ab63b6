//! Members get a C library that sorts text in another order, and no client of a router misses a row.
//!
//! The images for 15 and 17 have different versions of glibc with the same order. The other order is a locale `en_US.UTF-8` that sorts by bytes.

use testkit::containers::production::{MEMBERS, PASSWORD, await_whole, member_options};
use testkit::members::Member as _;
use testkit::releases::LastImage;

use crate::cluster::{Node, TIMEOUT};
use crate::docker::{
    Container, Lab, docker, image, image_of_major, image_with_older, try_run_once, wait_for,
    wait_until,
};

const PEOPLE: &str = "SELECT CASE n % 2 WHEN 0 THEN upper(md5(n::text)) ELSE md5(n::text) END AS name FROM generate_series(1, 3000) n";

fn create() -> String {
    format!(
        "CREATE TABLE people (name text PRIMARY KEY); INSERT INTO people {PEOPLE}; ANALYZE people"
    )
}

fn missed() -> String {
    format!(
        "SELECT count(*) FROM ({PEOPLE}) p WHERE (SELECT 1 FROM people WHERE name = p.name LIMIT 1) IS NULL"
    )
}

/// The option that gives a container the other order.
fn other_order(lab: &Lab) -> String {
    let volume = lab.volume("locales");
    let copy = "for name in C en_US; do cp -a /usr/lib/locale/C.utf8 /to/$name.utf8; done";
    try_run_once(&[
        "--user=0",
        &format!("--volume={volume}:/to"),
        "--entrypoint=sh",
        &image(),
        "-ec",
        copy,
    ])
    .unwrap();
    format!("--volume={volume}:/usr/lib/locale:ro")
}

struct Three {
    members: Vec<Container>,
    options: [String; 5],
    other_order: String,
    lab: Lab,
}

impl Three {
    fn start(lab: Lab, image: &str) -> Three {
        let mut it = Three {
            members: Vec::new(),
            options: member_options(),
            other_order: other_order(&lab),
            lab,
        };
        it.members = Vec::from_iter((0..3).map(|at| it.run(at, image, false)));
        let [leader, ..] = it.roles();
        it.first_answer(leader, 5000, &create());
        it
    }

    fn run(&self, at: usize, image: &str, is_missorted: bool) -> Container {
        let volume = format!(
            "--volume={}:/var/lib/postgresql",
            self.lab.volume(MEMBERS[at])
        );
        let mut options = vec!["--env=LANG=en_US.UTF-8", &volume];
        options.extend(self.options.iter().map(String::as_str));
        options.extend(is_missorted.then_some(self.other_order.as_str()));
        self.lab.run(MEMBERS[at], image, &options, &[])
    }

    /// The leader and the two standbys.
    fn roles(&self) -> [usize; 3] {
        let leader = await_whole(&Vec::from_iter(&self.members));
        [0, 1, 2].map(|step| (leader + step) % 3)
    }

    fn replace(&mut self, at: usize, image: &str, is_missorted: bool) {
        self.members[at].stop();
        docker(&["rm", &self.members[at].full]);
        self.members[at] = self.run(at, image, is_missorted);
    }

    fn ask(&self, at: usize, port: u16, statement: &str) -> Result<String, String> {
        let url = format!(
            "postgresql://app:{PASSWORD}@{}:{port}/app?connect_timeout=20",
            MEMBERS[at]
        );
        self.members[at].exec(&["psql", &url, "-XwAtqc", statement])
    }

    fn first_answer(&self, at: usize, port: u16, statement: &str) -> String {
        wait_for("a client is served", TIMEOUT, || {
            self.ask(at, port, statement).ok()
        })
    }

    /// Readers take turns among the standbys, so several are needed to meet each.
    #[track_caller]
    fn assert_finds_every_row(&self, at: usize) {
        for port in [5000, 5001, 5001, 5001] {
            assert_eq!(self.first_answer(at, port, &missed()), "0", "port {port}");
        }
    }

    fn await_readers_at(&self, at: usize) {
        let address = self.members[at].ip().unwrap().to_string();
        wait_until("the standby gets readers", TIMEOUT, || {
            self.ask(at, 5001, "SELECT host(inet_server_addr())")
                .as_ref()
                == Ok(&address)
        });
    }

    fn has_rebuilt(&self) -> bool {
        (self.members.iter()).any(|it| it.logs().contains("rebuilding public.people_pkey"))
    }
}

/// The last release keeps no record, so the old order can be learnt only from its members.
#[test]
fn a_rollout_from_the_last_release_to_another_order_serves_no_wrong_answer() {
    let lab = Lab::new("sorting-rollout");
    let (released, new) = (
        LastImage::on(&lab, &image_of_major(15)),
        image_with_older(17),
    );
    let mut it = Three::start(lab, &released.0);
    let [leader, first, second] = it.roles();
    for at in [first, second] {
        it.replace(at, &new, true);
        it.assert_finds_every_row(at);
        it.roles();
        it.members[at]
            .exec(&["howdah", "healthcheck", "readiness"])
            .unwrap();
        it.assert_finds_every_row(leader);
    }
    assert_eq!(
        it.ask(first, 5432, &missed()).map(|it| it == "0"),
        Ok(false)
    );
    it.replace(leader, &new, true);
    it.assert_finds_every_row(leader);
    let [_, first, second] = it.roles();
    it.await_readers_at(first);
    it.await_readers_at(second);
    it.assert_finds_every_row(first);
}

#[test]
fn a_leader_with_another_order_hands_over_unless_the_operator_has_chosen_it() {
    let mut it = Three::start(Lab::new("sorting-leader"), &image());
    let [leader, missorted, sorted] = it.roles();
    it.replace(missorted, &image(), true);
    it.roles();
    // Only the missorted standby gets the last commit, so it wins the election.
    it.members[sorted].stop();
    it.first_answer(leader, 5000, "CREATE TABLE last ()");
    it.members[leader].kill();
    it.members[sorted].start();
    it.assert_finds_every_row(missorted);
    it.members[leader].start();
    assert_ne!(it.roles()[0], missorted);
    assert!(
        it.members[missorted]
            .logs()
            .contains("does not sort text as the indexes do")
            && !it.has_rebuilt()
    );

    let switchover = format!(
        "patronictl --strict-exit switchover --force --candidate {}",
        MEMBERS[missorted]
    );
    it.members[sorted].shell(&switchover).unwrap();
    it.assert_finds_every_row(sorted);
    assert!(it.roles()[0] == missorted && it.has_rebuilt());
    it.assert_finds_every_row(leader);
}

#[test]
fn a_new_version_with_the_same_order_stops_nobody() {
    let mut it = Three::start(Lab::new("sorting-same"), &image_of_major(15));
    let [leader, first, second] = it.roles();
    for at in [first, second, leader] {
        assert!(!it.has_rebuilt(), "a member has the old library");
        it.replace(at, &image_with_older(17), false);
        it.await_readers_at(at);
        it.roles();
    }
    wait_until("the indexes are rebuilt", TIMEOUT, || it.has_rebuilt());
    let logs = String::from_iter(it.members.iter().map(Container::logs));
    assert!(!logs.contains("another order"), "{logs}");
}

/// Its clients connect without a router. After a kill, it starts as a standby first.
#[test]
fn a_lone_member_rebuilds_before_its_first_client() {
    let lab = Lab::new("sorting-lone");
    let volume = format!("--volume={}:/var/lib/postgresql", lab.volume("data"));
    let start = |name: &str, image: &str, more: &[&str]| {
        let options = [
            &volume,
            "--env=POSTGRES_PASSWORD=super",
            "--env=LANG=en_US.UTF-8",
        ];
        let container = lab.run(name, image, &[&options, more].concat(), &[]);
        Node {
            container,
            password: "super".to_owned(),
        }
    };
    let old = start("old", &image_of_major(15), &[]);
    old.await_writable();
    old.container
        .exec(&["psql", "-U", "postgres", "-c", &create()])
        .unwrap();
    wait_until("the order is recorded", TIMEOUT, || {
        old.sql("SELECT shobj_description(1664, 'pg_tablespace') IS NOT NULL")
            .as_deref()
            == Ok("t")
    });
    old.container.kill();
    let new = start("new", &image_with_older(17), &[&other_order(&lab)]);
    assert_eq!(
        wait_for("a client is admitted", TIMEOUT, || new.sql(&missed()).ok()),
        "0"
    );
    new.await_writable();
}
