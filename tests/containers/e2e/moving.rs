//! Follows docs/move-in.md: moves a source that is hard to move, under writes, into members in the production mode.

mod exits;
mod trials;

use testkit::containers::moving::{PATIENCE, PROVIDER, Scene};

use crate::docker::{Container, docker, image, try_run_once, wait_for, wait_until};

/// A lease that makes the many failovers short, and a hook by which a test holds a promotion.
const SETTINGS: [&str; 4] = [
    "PATRONI_TTL=15",
    "PATRONI_LOOP_WAIT=2",
    "PATRONI_RETRY_TIMEOUT=5",
    "PATRONI_POSTGRESQL_PRE_PROMOTE=sh -c 'while [ -e /tmp/hold ]; do sleep 0.1; done'",
];

const CUTOVER: [&str; 5] = ["move", "cutover", "--force", "--max-pause", "170"];

/// The logical route begins at an older version without a superuser. The physical one has a table in the agents' own database.
fn awkward_source(story: &str, route: &str) -> Scene {
    let scene = Scene::new(story, if route == "logical" { 15 } else { 17 });
    docker(&[
        "cp",
        "tests/containers/e2e/moving/awkward.sql",
        &format!("{}:/tmp", scene.old.full),
    ]);
    let load = format!(
        "psql -qX -U {PROVIDER} -d postgres -v ON_ERROR_STOP=1 -v rows=5000 -f /tmp/awkward.sql"
    );
    scene.old.shell(&load).unwrap();
    if route == "physical" {
        scene.at_source("postgres", "CREATE TABLE notes AS SELECT 1 AS id");
    }
    scene
}

/// A source of the members' version, whose application has one table.
fn plain_source(story: &str) -> Scene {
    let scene = Scene::new(story, 17);
    scene.at_source("postgres", "CREATE ROLE app LOGIN PASSWORD 'app-password'");
    scene.at_source("postgres", "CREATE DATABASE app OWNER app");
    scene.at_source("app", "SET ROLE app; CREATE TABLE orders (id serial PRIMARY KEY); INSERT INTO orders DEFAULT VALUES");
    scene
}

/// Runs a statement through the first member's router, as soon as that admits the role.
fn as_client(scene: &Scene, role: &str, statement: &str) -> Result<String, String> {
    let url = format!("postgresql://{role}:{role}-password@db1:5000/app");
    let run = |statement| scene.members[0].exec(&["psql", &url, "-qAtc", statement]);
    wait_until("the cluster admits the client", PATIENCE, || {
        run("SELECT").is_ok()
    });
    run(statement)
}

/// Repeats work that changes no definition until the source is closed for good, and returns after the first round.
fn start_upkeep(scene: &Scene) {
    let script = "until [ -e /tmp/closed ]; do psql -qX -U app app -v ON_ERROR_STOP=1 -c 'TRUNCATE batches, lines, drafts' \
        -c 'INSERT INTO batches VALUES (1); INSERT INTO lines VALUES (1, 1)' -c 'VACUUM FULL batches' -c 'REINDEX TABLE kinds' \
        -c 'CLUSTER typed USING typed_pkey; ALTER TABLE typed SET WITHOUT CLUSTER' -c 'ALTER TABLE kinds ALTER day TYPE date USING day + 0' \
        -c 'ANALYZE accounts' -c 'REFRESH MATERIALIZED VIEW totals' \
        -c 'GRANT ALL ON FUNCTION work TO batch; REVOKE ALL ON FUNCTION work FROM batch' && touch /tmp/kept; sleep 2; done";
    docker(&["exec", "-d", &scene.old.full, "bash", "-c", script]);
    wait_until(
        "the upkeep has run, and autovacuum is at work",
        PATIENCE,
        || {
            let vacuums =
                "SELECT count(*) FROM pg_stat_activity WHERE query ~ '^autovacuum: .*history'";
            scene.old.shell("test -e /tmp/kept").is_ok()
                && scene.at_source("postgres", vacuums) == "1"
        },
    );
}

fn login(route: &str) -> &'static str {
    if route == "logical" {
        "admin"
    } else {
        PROVIDER
    }
}

/// The query for what must agree. A physical copy's logged sequences may be ahead.
fn contents(route: &str) -> &'static str {
    match route {
        "logical" => "SELECT * FROM contents()",
        _ => "SELECT * FROM contents() WHERE content !~ '^-?[0-9]+ [tf]$' OR object ~ 'sessions'",
    }
}

/// All of the source that a move may change.
fn schema(scene: &Scene) -> String {
    let dump = format!("pg_dumpall -U {PROVIDER} --schema-only | grep -v 'restrict '");
    scene.old.shell(&dump).unwrap()
        + &scene.at_source("template1", "SELECT slot_name FROM pg_replication_slots")
}

fn reopen_source(scene: &Scene) {
    let closed = "SELECT format('ALTER DATABASE %I ALLOW_CONNECTIONS true;', datname) FROM pg_database WHERE NOT datallowconn AND datname <> 'template0'";
    let statements = scene.at_source("template1", closed);
    assert!(statements.contains(" app "), "the source is closed");
    scene.at_source("template1", &statements);
}

/// A session that keeps its transaction open until it is ended.
struct Holder<'a> {
    server: &'a Container,
    user: &'a str,
    pid: String,
}

impl<'a> Holder<'a> {
    fn new(server: &'a Container, user: &'a str, database: &str, statement: &str) -> Holder<'a> {
        let hold = format!("SET statement_timeout = 0; BEGIN; {statement}; SELECT pg_sleep(600)");
        docker(&[
            "exec",
            "-d",
            &server.full,
            "psql",
            "-U",
            user,
            "-d",
            database,
            "-c",
            &hold,
        ]);
        let find = format!(
            "SELECT pid FROM pg_stat_activity WHERE wait_event = 'PgSleep' AND datname = '{database}'"
        );
        let pid = wait_for("the session holds its lock", PATIENCE, || {
            server
                .exec(&["psql", "-XAt", "-U", user, "template1", "-c", &find])
                .ok()
                .filter(|it| !it.is_empty())
        });
        Holder { server, user, pid }
    }

    fn signal(&self, signal: &str) {
        self.server
            .shell(&format!("kill -{signal} {}", self.pid))
            .unwrap();
    }

    fn end(self) {
        let end = format!("SELECT pg_terminate_backend({})", self.pid);
        self.server
            .exec(&["psql", "-U", self.user, "template1", "-c", &end])
            .unwrap();
    }
}

/// Kills the leader, and starts it again once another member leads. `meanwhile` runs right after the kill.
fn lose_leader(scene: &Scene, meanwhile: impl FnOnce()) {
    let leader = scene.leader();
    leader.kill();
    meanwhile();
    assert_ne!(scene.leader().name, leader.name);
    leader.start();
}

/// Starts the members, and kills the one that copies.
fn lose_first_copy(scene: &mut Scene, route: &str) {
    let old = scene.old.clone();
    let checkpointer = scene.at_source(
        "template1",
        "SELECT pid FROM pg_stat_activity WHERE backend_type = 'checkpointer'",
    );
    // The logical copy waits for this lock in its last database, and a base backup waits for a checkpoint.
    let lock = Holder::new(
        &old,
        PROVIDER,
        "tenant_template",
        "LOCK plans IN SHARE MODE",
    );
    old.shell(&format!("kill -STOP {checkpointer}")).unwrap();
    scene.start_members(3, route, login(route), &SETTINGS);
    let copying = "SELECT host(client_addr) FROM pg_replication_slots JOIN pg_stat_activity ON pid = active_pid WHERE slot_name ~ '(_1|[0-9a-f]{8})_copy$'";
    let copier = wait_for("a member copies", PATIENCE, || {
        let address = scene.at_source("template1", copying).parse().ok()?;
        scene.members.iter().find(|it| it.ip() == Some(address))
    });
    scene.await_status("Phase: copying");
    copier.kill();
    old.shell(&format!("kill -CONT {checkpointer}")).unwrap();
    lock.end();
    scene.await_status("Phase: following");
    copier.start();
}

fn survives_the_loss_of_the_leader_in_each_phase(route: &str) {
    let mut scene = awkward_source(&format!("move-{route}-losses"), route);
    scene.start_writing();
    lose_first_copy(&mut scene, route);
    let scene = &scene;
    scene.await_members();

    // The source is told of changes that only the leader has.
    scene.await_status("Lag");
    let leader = scene.leader();
    let senders = scene.at_member(
        &leader,
        "template1",
        "SELECT string_agg(pid::text, ' ') FROM pg_stat_replication",
    );
    leader
        .shell(&format!("kill -STOP {}", senders.unwrap()))
        .unwrap();
    scene.await_commits(true);
    let end = scene.at_source("template1", "SELECT pg_current_wal_flush_lsn()");
    wait_until("the leader confirms the changes", PATIENCE, || {
        let confirmed = format!("SELECT bool_and(flush_lsn >= '{end}') FROM pg_stat_replication");
        scene.at_source("template1", &confirmed) == "t"
    });
    lose_leader(scene, || {});
    scene.await_members();

    // A stopped session keeps the cutover in `fencing`, and a change of the database's row keeps the next leader in `lifting`.
    let stopped = Holder::new(&scene.old, "app", "app", "SELECT");
    stopped.signal("STOP");
    std::thread::scope(|scope| {
        let cutover = scope.spawn(|| scene.ctl(&CUTOVER));
        wait_until("the source is fenced", PATIENCE, || {
            assert!(!cutover.is_finished(), "the cutover has ended early");
            scene.at_source(
                "template1",
                "SELECT datallowconn FROM pg_database WHERE datname = 'app'",
            ) == "f"
        });
        scene.await_status("Phase: fencing");
        let change = Holder::new(
            &scene.old,
            PROVIDER,
            "template1",
            "LOCK pg_database IN SHARE MODE",
        );
        lose_leader(scene, || stopped.signal("CONT"));
        scene.await_status("Phase: lifting");
        scene.await_members();
        lose_leader(scene, || change.end());
        assert!(cutover.join().unwrap().is_err());
    });
    scene.await_status("Phase: following");
    scene.await_commits(true);
    scene.await_members();

    // The hook holds the physical route's promotion, and the lock keeps the logical route from restoring row security. The move spares
    // sessions that have its name.
    let leader = scene.leader();
    leader.shell("touch /tmp/hold").unwrap();
    let _lock = (route == "logical").then(|| {
        Holder::new(
            &leader,
            "postgres",
            "app",
            "SET application_name = 'howdah move'; LOCK private IN ACCESS SHARE MODE",
        )
    });
    std::thread::scope(|scope| {
        let cutover = scope.spawn(|| scene.ctl(&CUTOVER));
        wait_until("the cluster is about to open", PATIENCE, || {
            assert!(!cutover.is_finished(), "the cutover has ended early");
            scene
                .ctl(&["move", "status"])
                .is_ok_and(|it| it.contains("Phase: opening"))
        });
        scene.hold_client();
        // The next leader opens the cluster without the source, and cannot get past `moved`.
        scene.old.pause();
        lose_leader(scene, || {});
    });
    leader.shell("rm /tmp/hold").unwrap();
    scene.await_status("Phase: moved");
    // A failover has emptied the unlogged table that the logical route had copied.
    let query = match route {
        "logical" => "SELECT * FROM contents() WHERE object !~ 'sessions'",
        _ => contents(route),
    };
    let moved = scene.at_member(&scene.leader(), "app", query).unwrap();
    scene.release_client();
    scene.await_commits(false);
    scene.await_members();
    lose_leader(scene, || scene.old.unpause());
    scene.await_status("Phase: done");
    scene.await_commits(false);
    scene.hold_client();

    scene.assert_nothing_is_lost();
    assert_eq!(
        scene.at_source("template1", "SELECT count(*) FROM pg_replication_slots"),
        "0"
    );
    reopen_source(scene);
    assert_eq!(moved, scene.at_source("app", query));
}

#[test]
fn the_logical_route_survives_the_loss_of_the_leader_in_each_phase() {
    survives_the_loss_of_the_leader_in_each_phase("logical");
}

#[test]
fn the_physical_route_survives_the_loss_of_the_leader_in_each_phase() {
    survives_the_loss_of_the_leader_in_each_phase("physical");
}

fn moves_everything(route: &str) {
    let mut scene = awkward_source(&format!("move-{route}"), route);
    let (login, before) = (login(route), schema(&scene));
    let (url, password) = (
        format!("postgresql://{login}@old/app"),
        format!("PGPASSWORD={login}-password"),
    );
    let checked = try_run_once(&[
        "--network",
        scene.lab.network(),
        "-e",
        &password,
        &image(),
        "patronictl",
        "move",
        "check",
        &url,
    ])
    .unwrap();
    println!("{checked}");
    for expected in [
        &format!("PATRONI_IMPORT_FOLLOW={route}"),
        "Asia/Kolkata",
        "public.sessions",
        "legacy",
    ] {
        assert!(checked.contains(expected), "{expected}");
    }
    scene.start_writing();
    scene.start_members(1, route, login, &[]);
    println!("{}", scene.await_status("Expected pause"));
    start_upkeep(&scene);
    let member = &scene.members[0];
    let as_client = |port: u16| {
        member.exec(&[
            "psql",
            &format!("postgresql://app:app-password@db1:{port}/app"),
            "-Atc",
            "SHOW timezone",
        ])
    };
    assert!(as_client(5432).unwrap_err().contains("pg_hba.conf"));
    assert!(
        as_client(5000).unwrap_err().contains("refused")
            && as_client(6432).unwrap_err().contains("refused")
    );
    assert!(
        scene
            .ctl(&["edit-config", "--force", "-s", "move=null"])
            .unwrap_err()
            .contains("a move is under way")
    );
    assert!(
        scene
            .ctl(&["move", "finish"])
            .unwrap_err()
            .contains("the cutover has not been made")
    );
    scene
        .ctl(&["move", "cutover", "--check", "--max-pause", "60"])
        .unwrap();

    // A cutover that cannot end a session opens the source again.
    let stopped = Holder::new(&scene.old, "app", "app", "SELECT");
    stopped.signal("STOP");
    let refused = scene.ctl(&["move", "cutover", "--force"]).unwrap_err();
    assert!(
        refused.contains("ending the source's sessions")
            && refused.contains("The source takes the writes"),
        "{refused}"
    );
    stopped.signal("CONT");
    scene.await_commits(true);

    scene.hold_client();
    // A forgotten transaction on the copy does not hold the cutover up.
    let _forgotten = Holder::new(member, "postgres", "app", "TABLE keyless");
    println!("{}", scene.ctl(&CUTOVER).unwrap());
    scene.old.shell("touch /tmp/closed").unwrap();
    let moved = scene.at_member(member, "app", contents(route)).unwrap();
    let dump = |server: &Container, user: &str| {
        let dump = format!(
            "pg_dump -U {user} --schema-only app | grep -E 'REPLICA IDENTITY|ALWAYS TRIGGER|FORCE ROW|PUBLICATION|SUBSCRIPTION|howdah'"
        );
        server.shell(&dump).unwrap()
    };
    let properties = dump(member, "postgres");
    scene.release_client();
    scene.await_commits(false);
    wait_until("the pooler serves", PATIENCE, || {
        as_client(6432).is_ok_and(|it| it == "Asia/Kolkata")
    });
    scene.ctl(&["move", "finish"]).unwrap();
    scene.hold_client();

    scene.assert_nothing_is_lost();
    let here = |database, statement| scene.at_member(member, database, statement).unwrap();
    assert_eq!(
        here("old shop", "SET client_encoding = UTF8; TABLE towns"),
        "Málaga\nTromsø"
    );
    assert_eq!(
        here(
            "postgres",
            "SELECT current_setting('wal_level'), current_setting('max_connections')"
        ),
        "logical|120"
    );
    assert_eq!(
        here(
            "postgres",
            "SELECT count(*) FROM pg_roles WHERE rolname ~ '^howdah_load'"
        ),
        "0"
    );
    let orphan =
        "INSERT INTO batches VALUES (2); INSERT INTO lines VALUES (2, 2); DELETE FROM batches";
    assert!(
        scene
            .at_member(member, "app", orphan)
            .unwrap_err()
            .contains("violates foreign key")
    );
    if route == "physical" {
        self::as_client(&scene, PROVIDER, "SELECT").unwrap();
    }
    here("postgres", "CREATE DATABASE another");
    here(
        "postgres",
        "CREATE DATABASE tenant TEMPLATE tenant_template",
    );
    let logs = member.logs() + &scene.old.logs();
    assert!(!logs.contains(&format!("{login}-password")));
    assert!(!logs.contains("an index is evaluated"));
    reopen_source(&scene);
    assert_eq!(moved, scene.at_source("app", contents(route)));
    assert_eq!(properties, dump(&scene.old, PROVIDER));
    assert_eq!(schema(&scene), before);
}

#[test]
fn the_logical_route_moves_everything() {
    moves_everything("logical");
}

#[test]
fn the_physical_route_moves_everything() {
    moves_everything("physical");
}

#[test]
fn a_difference_stops_the_cutover_and_a_schema_change_cancels_the_move() {
    let mut scene = awkward_source("move-schema", "logical");
    let before = schema(&scene);
    scene.start_members(1, "logical", "admin", &[]);
    scene.await_status("Expected pause");
    // None of these is a change of the schema.
    scene.at_source("app", "TRUNCATE scratch; REFRESH MATERIALIZED VIEW totals; CREATE TEMPORARY TABLE passing (id serial PRIMARY KEY)");
    for upkeep in ["VACUUM FULL", "REINDEX TABLE CONCURRENTLY ledger"] {
        scene.at_source("app", upkeep);
    }
    scene
        .at_member(
            &scene.members[0],
            "app",
            "UPDATE accounts SET credit = 1.5 WHERE id = 4000",
        )
        .unwrap();
    let refused = scene.ctl(&CUTOVER).unwrap_err();
    assert!(
        refused.contains(r#"the table "public"."accounts" of the database app has"#),
        "{refused}"
    );

    scene.at_source(
        "app",
        "INSERT INTO scratch VALUES (1); ALTER TABLE scratch ALTER n TYPE bigint USING n + 1",
    );
    let status = scene.await_status("Phase: cancelled");
    assert!(status.contains(r#"table "public"."scratch""#), "{status}");
    assert_eq!(schema(&scene), before);
    assert!(
        scene
            .ctl(&CUTOVER)
            .unwrap_err()
            .contains("has been cancelled")
    );
}

#[test]
fn cancel_and_clean_leave_the_source_as_it_was() {
    let mut scene = awkward_source("move-cancel", "logical");
    let before = schema(&scene);
    scene.start_members(1, "logical", "admin", &[]);
    scene.await_status("Expected pause");
    assert_ne!(schema(&scene), before);
    scene.ctl(&["move", "cancel", "--force"]).unwrap();
    assert_eq!(schema(&scene), before);

    docker(&["rm", "-fv", &scene.members.remove(0).full]);
    scene.start_members(1, "logical", "admin", &[]);
    scene.await_status("Expected pause");
    scene.members[0].kill();
    assert_ne!(schema(&scene), before);
    let (network, image) = (format!("--network={}", scene.lab.network()), image());
    let options = [&network, "--env=PGPASSWORD=admin-password", &image];
    let clean = ["patronictl", "move", "clean", "postgresql://admin@old/app"];
    try_run_once(&[&options[..], &clean].concat()).unwrap();
    assert_eq!(schema(&scene), before);
}

#[test]
fn the_wal_at_the_source_has_a_limit() {
    let mut scene = awkward_source("move-wal", "physical");
    let before = schema(&scene);
    scene.start_members(1, "physical", PROVIDER, &["PATRONI_IMPORT_WAL_LIMIT=100MB"]);
    scene.await_status("Expected pause");
    let receiver = scene
        .at_member(
            &scene.members[0],
            "template1",
            "SELECT pid FROM pg_stat_wal_receiver",
        )
        .unwrap();
    scene.members[0]
        .shell(&format!("kill -STOP {receiver}"))
        .unwrap();
    for _ in 0..8 {
        scene.at_source("app", "SELECT work(max(n) + 1), pg_switch_wal() FROM (SELECT n FROM ledger UNION SELECT 0) it");
    }
    let status = scene.await_status("Phase: cancelled");
    assert!(
        status.contains("PATRONI_IMPORT_WAL_LIMIT allows 100 MB"),
        "{status}"
    );
    assert_eq!(schema(&scene), before);
}

#[test]
fn an_import_into_the_production_mode_leaves_nothing_behind_in_silence() {
    let mut scene = awkward_source("import", "physical");
    scene.at_source(
        "postgres",
        "ALTER DATABASE app SET default_transaction_read_only = on",
    );
    scene.start_members(1, "", PROVIDER, &[]);
    let member = &scene.members[0];
    let as_client = || {
        member.exec(&[
            "psql",
            "postgresql://app:app-password@db1:5000/app",
            "-Atc",
            "SELECT current_setting('timezone') FROM work(1)",
        ])
    };
    wait_until("the application writes", PATIENCE, || {
        assert!(member.is_running());
        as_client().is_ok_and(|it| it == "Asia/Kolkata")
    });
    let here = |database, statement| scene.at_member(member, database, statement).unwrap();
    assert_eq!(here("postgres", "TABLE notes"), "1");
    assert_eq!(here("tenant_template", "SELECT count(*) FROM plans"), "2");
    assert_eq!(
        here("postgres", "SELECT pg_has_role('batch', 'app', 'USAGE')"),
        "t"
    );
    let log = member.logs();
    assert!(
        log.lines()
            .any(|it| it.contains("MD5") && it.contains("legacy")),
        "{log}"
    );
}
