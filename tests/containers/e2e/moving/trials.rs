//! What a move finds out by trying and comparing.

use testkit::containers::moving::{PATIENCE, PROVIDER, Scene};

use super::{CUTOVER, as_client, plain_source};
use crate::docker::{Lab, docker, wait_until};
use crate::released::volumes;

#[test]
fn the_check_loads_the_schema() {
    let scene = plain_source("move-trial");
    let check = || {
        scene
            .old
            .shell("patronictl move check postgresql://provider:provider-password@old/app")
            .unwrap()
    };
    let said = check();
    assert!(!said.contains("does not load"), "{said}");
    // A dump leaves an extension's members to the extension, which does not have this one.
    scene.at_source("app", "CREATE EXTENSION citext; CREATE TYPE gone AS ENUM (); CREATE TABLE uses (it gone); ALTER EXTENSION citext ADD TYPE gone");
    let said = check();
    assert!(
        said.contains("does not load") && said.contains("public.gone"),
        "{said}"
    );
}

#[test]
fn the_check_names_what_would_fail_and_makes_no_role_a_superuser() {
    let scene = plain_source("move-notes");
    scene.at_source("postgres", "CREATE ROLE mover LOGIN REPLICATION PASSWORD 'x' IN ROLE app; CREATE ROLE howdah_trial ROLE app");
    let check = || {
        scene
            .old
            .shell("patronictl move check postgresql://mover:x@old/app 2>&1 || true")
            .unwrap()
    };
    assert!(!check().contains("mapping"));
    scene.at_source(
        "postgres",
        "CREATE DATABASE blank OWNER app IS_TEMPLATE true",
    );
    scene.at_source(
        "app",
        "CREATE EXTENSION postgres_fdw; CREATE SERVER bank FOREIGN DATA WRAPPER postgres_fdw; CREATE USER MAPPING FOR app SERVER bank OPTIONS (password 'x');
        CREATE SCHEMA AUTHORIZATION howdah_trial; SET ROLE howdah_trial;
        CREATE FUNCTION ordinary() RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN 1 / (current_setting(''is_superuser'') = ''off'')::int; END';
        CREATE TABLE things (id int PRIMARY KEY); CREATE INDEX ON things ((id + ordinary()))",
    );
    let said = check();
    assert!(
        said.contains("app on bank")
            && said.contains("such as blank")
            && !said.contains("does not load"),
        "{said}"
    );
}

#[test]
fn the_check_understands_a_source_that_speaks_german() {
    // Debian's build has the translations.
    let scene = Scene::new("move-german", 15);
    scene.at_source("postgres", "CREATE DATABASE app");
    let messages = "/usr/share/locale/de/LC_MESSAGES";
    let prepare =
        format!("localedef --no-archive -i de_DE -f UTF-8 de_DE.UTF-8; mkdir -p {messages}");
    docker(&["exec", "-u0", &scene.old.full, "sh", "-ec", &prepare]);
    docker(&[
        "cp",
        &format!("{messages}/postgres-15.mo"),
        &format!("{}:{messages}/", scene.old.full),
    ]);
    for sql in [
        "ALTER SYSTEM SET lc_messages = 'de_DE.UTF-8'",
        "ALTER SYSTEM SET bytea_output = escape",
        "SELECT pg_reload_conf()",
    ] {
        scene.at_source("postgres", sql);
    }
    let category = "SELECT category FROM pg_settings WHERE name = 'bytea_output'";
    wait_until("it speaks German", PATIENCE, || {
        scene
            .at_source("postgres", category)
            .contains("Standardeinstellungen")
    });
    let said = scene
        .client
        .shell("patronictl move check postgresql://provider:provider-password@old/app")
        .unwrap();
    assert!(said.lines().any(|it| it.starts_with("Settings taken over") && it.contains("bytea_output = escape")), "{said}");
}

#[test]
fn a_difference_is_shown_and_must_be_accepted() {
    let mut scene = plain_source("move-logins");
    for statement in [
        "ALTER DATABASE app OWNER TO provider",
        "ALTER SYSTEM SET search_path = shop, public",
        "SELECT pg_reload_conf()",
    ] {
        scene.at_source("postgres", statement);
    }
    scene.start_members(1, "logical", PROVIDER, &[]);
    scene.await_status("Expected pause");
    let said = scene
        .ctl(&["move", "cutover", "--check", "--max-pause", "60"])
        .unwrap();
    assert!(!said.contains("Differs"), "{said}");

    scene.at_source(
        "postgres",
        "ALTER ROLE app SET work_mem = '9MB'; ALTER ROLE app CREATEDB",
    );
    let cut_over = |answer: &str| {
        scene.members[0].shell(&format!(": >/tmp/said; ({answer}) | patronictl move cutover --max-pause 60 >/tmp/said 2>&1; cat /tmp/said")).unwrap()
    };
    let said = cut_over(
        "until grep -qE 'y/N|Error' /tmp/said; do sleep 0.1; done; psql -qU postgres -c 'ALTER ROLE app NOLOGIN'; echo y",
    );
    for part in [
        "work_mem is '9MB' at the source",
        "have CREATEDB only at the source: app",
        "more differs than you have accepted",
    ] {
        assert!(said.contains(part), "{said}");
    }
    scene
        .at_member(&scene.members[0], "app", "ALTER ROLE app LOGIN")
        .unwrap();
    let said = cut_over("echo y");
    assert!(
        said.contains("takes the writes, and the source is closed"),
        "{said}"
    );
    assert_eq!(
        as_client(&scene, "app", "SHOW search_path").unwrap(),
        "shop, public"
    );
    assert!(as_client(&scene, "app", "DROP SCHEMA public CASCADE").is_err());
}

#[test]
fn an_index_that_is_replaced_under_its_name_cancels_the_move() {
    let mut scene = plain_source("move-index");
    scene.at_source("app", "CREATE UNIQUE INDEX once ON orders (id)");
    scene.start_members(1, "logical", PROVIDER, &[]);
    scene.await_status("Expected pause");
    scene.at_source(
        "app",
        "DROP INDEX once; CREATE UNIQUE INDEX once ON orders (id) WHERE id > 5",
    );
    assert!(
        scene
            .await_status("Phase: cancelled")
            .contains("index public.once")
    );
}

#[test]
fn a_move_that_d313282_began_goes_on() {
    for route in ["logical", "physical"] {
        let lab = Lab::new(&format!("move-released-{route}"));
        let archive = format!("d313282/move-{route}.tar.xz");
        let unpack =
            "tar -xJf /tmp/archive --strip-components 1 $volume && tar -xJf /tmp/archive secret";
        let mounts = volumes(&lab, &archive, &["old", "db1"], unpack);
        let mut scene = Scene::in_lab(lab, 17, &["-v", &mounts[0]]);
        scene.at_source("app", "INSERT INTO orders DEFAULT VALUES");
        let secret = scene.old.shell("cat /var/lib/postgresql/secret").unwrap();
        scene.options = vec!["-v".to_owned(), mounts[1].clone()];
        scene.start_members(1, route, PROVIDER, &[&format!("PATRONI_SECRET={secret}")]);
        scene.await_status("Expected pause");
        assert!(scene.ctl(&CUTOVER).unwrap().contains("The new cluster"));
        assert_eq!(
            as_client(&scene, "app", "SELECT count(*) FROM orders").unwrap(),
            "2"
        );
    }
}
