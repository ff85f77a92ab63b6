//! What differs in the newest image: its PostgreSQL, its pgBackRest and its PgBouncer.

use std::thread;

use crate::cluster::{TIMEOUT, fails};
use crate::docker::{Container, Lab, docker, image_of_major, try_run_once, wait_for, wait_until};

const BACKUPS: &str = "--env=PATRONI_BACKUP_REPOSITORY=/backups";
const IF_LOST: &str = "--env=PATRONI_BACKUP_RESTORE_IF_LOST=on";

fn newest() -> String {
    image_of_major(18)
}

fn sql_in(member: &Container, database: &str, statement: &str) -> Result<String, String> {
    member.exec(&[
        "psql", "-XqAt", "-U", "postgres", "-d", database, "-c", statement,
    ])
}

#[track_caller]
fn sql(member: &Container, statement: &str) -> String {
    sql_in(member, "postgres", statement).unwrap()
}

fn launch(lab: &Lab, name: &str, image: &str, options: &[&str]) -> Container {
    lab.run(
        name,
        image,
        &[
            &["--env=POSTGRES_PASSWORD=super", "--env=PATRONI_SCOPE=shop"],
            options,
        ]
        .concat(),
        &[],
    )
}

fn serve_from(lab: &Lab, name: &str, image: &str, options: &[&str]) -> Container {
    let member = launch(lab, name, image, options);
    wait_until("it is ready", TIMEOUT, || {
        member.exec(&["howdah", "healthcheck", "readiness"]).is_ok()
    });
    member
}

fn serve(lab: &Lab, name: &str, options: &[&str]) -> Container {
    serve_from(lab, name, &newest(), options)
}

fn mount(lab: &Lab, name: &str, place: &str) -> String {
    format!("--volume={}:{place}", lab.volume(name))
}

fn back_up(member: &Container) {
    wait_until("a backup is made", TIMEOUT, || {
        member
            .exec(&["patronictl", "backup", "now", "--type", "full"])
            .is_ok()
    });
}

fn check(member: &Container) -> String {
    member.shell("patronictl check 2>&1 || true").unwrap()
}

#[test]
fn a_lost_cluster_comes_back_with_a_damaged_page_and_never_from_a_repository_that_it_left_out() {
    let lab = Lab::new("newest-lost");
    let (own, theirs) = (mount(&lab, "own", "/backups"), lab.volume("theirs"));
    let other = serve(
        &lab,
        "other",
        &[BACKUPS, &format!("--volume={theirs}:/backups")],
    );
    back_up(&other);
    other.stop();

    let data = mount(&lab, "data", "/var/lib/postgresql");
    let first = serve(&lab, "first", &[BACKUPS, &own, &data]);
    sql(
        &first,
        "CREATE TABLE orders AS SELECT 1; CREATE TABLE old AS SELECT generate_series(1, 10000)",
    );
    let file = sql(&first, "SELECT pg_relation_filepath('old')");
    back_up(&first);
    first.stop();
    let damage = format!("printf rotten | dd of=$PGDATA/{file} bs=1 seek=30000 conv=notrunc");
    try_run_once(&[&data, &newest(), "sh", "-c", &damage]).unwrap();

    let second = format!("--volume={theirs}:/offsite");
    let both = [
        BACKUPS,
        IF_LOST,
        &second,
        "--env=PGBACKREST_REPO2_PATH=/offsite",
        "--env=PATRONI_BACKUP_KEEP=1",
        "--env=PATRONI_BACKUP_KEEP_DAYS=0",
    ];
    let member = serve(&lab, "damaged", &[&both[..], &[&own, &data]].concat());
    for _ in 0..2 {
        wait_until("a backup finds the page", TIMEOUT, || {
            member
                .shell("patronictl backup now --type full 2>&1 || true")
                .unwrap()
                .contains("damaged")
        });
    }
    wait_until(
        "only the damaged backup is left, and the note is there",
        TIMEOUT,
        || {
            member.shell("[ $(ls -d /backups/backup/shop/*F | wc -l) = 1 ] && ls /offsite/howdah-left-out/archive/*/archive.info").is_ok()
        },
    );
    assert!(
        !member.logs().contains("run out of space"),
        "{}",
        member.logs()
    );
    member.stop();

    let unmounted = mount(&lab, "unmounted", "/backups");
    let (_, log) = fails(
        &launch(
            &lab,
            "refused",
            &newest(),
            &[&both[..], &[&unmounted]].concat(),
        ),
        TIMEOUT,
    );
    assert!(
        log.contains("repository 2 has another cluster's data"),
        "{log}"
    );
    let back = serve(&lab, "back", &[&both[..], &[&own]].concat());
    assert_eq!(sql(&back, "TABLE orders"), "1");
}

#[test]
fn a_repository_in_the_container_is_refused_only_for_a_new_cluster_that_is_to_last() {
    let lab = Lab::new("newest-layer");
    let (_, log) = fails(&launch(&lab, "new", &newest(), &[BACKUPS]), TIMEOUT);
    assert!(log.contains("/backups is on the container's own"), "{log}");
    serve(&lab, "throwaway", &[BACKUPS, "--env=PATRONI_THROWAWAY=on"]).stop();
    let data = mount(&lab, "data", "/var/lib/postgresql");
    serve(&lab, "first", &[&data]).stop();
    assert!(
        check(&serve(&lab, "later", &[&data, BACKUPS]))
            .contains("/backups is on the container's own")
    );
}

#[test]
fn grants_have_options_and_grantors_and_a_restore_gives_no_right_back() {
    let lab = Lab::new("newest-roles");
    let (data, backups) = (
        mount(&lab, "data", "/var/lib/postgresql"),
        mount(&lab, "backups", "/backups"),
    );
    let databases = "--env=PATRONI_DATABASES={sorted: {icu_locale: 'de@collation=phonebook', extensions: [pg_cron]}}";
    let with = |name: &str, roles: &str| {
        let roles = format!("--env=PATRONI_ROLES={{{name}: {{}}, {roles}}}");
        let member = serve(
            &lab,
            name,
            &[
                &data,
                &backups,
                BACKUPS,
                &roles,
                databases,
                "--env=PATRONI_EXTENSIONS=pg_cron",
            ],
        );
        wait_until("the list is applied", TIMEOUT, || {
            member
                .logs()
                .contains(&format!("created the role \"{name}\""))
        });
        member
    };
    let has = |member: &Container, role: &str| {
        sql(
            member,
            &format!("SELECT pg_has_role('{role}', 'readers', 'USAGE')"),
        ) == "t"
    };
    let member = with("first", "shop: {createdb: true}, clerk: {}");
    sql_in(&member, "sorted", "TABLE cron.job").unwrap();
    assert!(!check(&member).contains("icu_locale"), "{}", check(&member));
    sql(
        &member,
        "ALTER ROLE shop CREATEROLE; SET ROLE shop; CREATE ROLE readers; GRANT readers TO clerk",
    );
    member.stop();

    let member = with(
        "second",
        "shop: {member_of: [readers]}, clerk: {member_of: [readers]}",
    );
    wait_until("the creator has the group's rights", TIMEOUT, || {
        has(&member, "shop")
    });
    back_up(&member);
    sql(
        &member,
        "SELECT pg_create_restore_point('then'); GRANT readers TO shop WITH INHERIT FALSE",
    );
    member.stop();

    let member = with("third", "shop: {}, clerk: {}");
    wait_until("it has lost them", TIMEOUT, || {
        sql(&member, "SELECT pg_has_role('shop', 'readers', 'SET')") == "f"
    });
    sql(
        &member,
        "SET ROLE shop; REVOKE readers FROM clerk; RESET ROLE; ALTER ROLE shop NOCREATEDB NOLOGIN; ALTER ROLE clerk VALID UNTIL '2001-01-01'",
    );
    back_up(&member);
    member
        .exec(&["patronictl", "restore", "--force", "--to-name", "then"])
        .unwrap();
    let open = "SELECT count(*) FROM pg_roles WHERE (rolname = 'shop' AND (rolcreatedb OR rolcanlogin)) OR (rolname = 'clerk' AND rolvaliduntil IS NULL)";
    assert_eq!(
        wait_for("it is back", TIMEOUT, || sql_in(&member, "postgres", open)
            .ok()),
        "0"
    );
    assert!(!has(&member, "shop") && !has(&member, "clerk"));
}

#[test]
fn the_pooler_queues_a_limited_role_and_stops_at_once() {
    let lab = Lab::new("newest-limit");
    let roles = "--env=PATRONI_ROLES={reports: {password: word, connection_limit: 3}}";
    let member = serve(
        &lab,
        "db",
        &[
            roles,
            "--env=PATRONI_POOLER_LISTEN=*:6432",
            "--env=PATRONI_ROUTER_LISTEN=*:5000",
        ],
    );
    let login = |port: u16, statement: &str| {
        member.exec(&[
            "psql",
            "-X",
            &format!("postgresql://reports:word@db:{port}/postgres"),
            "-c",
            statement,
        ])
    };
    wait_until("the pooler serves", TIMEOUT, || {
        login(6432, "SELECT").is_ok()
    });
    thread::scope(|scope| {
        let clients =
            Vec::from_iter((0..7).map(|_| scope.spawn(|| login(6432, "SELECT pg_sleep(1)"))));
        for client in clients {
            client.join().unwrap().unwrap();
        }
    });
    wait_until("the role gets in directly", TIMEOUT, || {
        login(5432, "SELECT").is_ok()
    });
    docker(&["stop", "--time=60", &member.full]);
    assert!(!member.logs().contains("cuts off"), "{}", member.logs());
}

#[test]
fn a_newer_pooler_keeps_a_clients_search_path_on_an_older_server() {
    let lab = Lab::new("newest-path");
    let password = "--env=PATRONI_POOLER_PASSWORD=pooler";
    let _server = serve_from(
        &lab,
        "db",
        &image_of_major(17),
        &[
            password,
            "--env=PATRONI_RESTAPI_LISTEN=0.0.0.0:8008",
            "--env=PATRONI_ROLES={shop: {password: word}}",
        ],
    );
    let options = [
        password,
        "--env=PATRONI_ROUTER_MEMBERS=db",
        "--env=PATRONI_POOLER_LISTEN=*:6432",
        "--no-healthcheck",
    ];
    let router = lab.run("router", &newest(), &options, &["howdah", "router"]);
    let paths = |options: &str| {
        let show = "-c 'SHOW search_path' ".repeat(3);
        router.shell(&format!(
            "PGOPTIONS='{options}' psql -XAt postgresql://shop:word@127.0.0.1:6432/postgres {show}"
        ))
    };
    assert_eq!(
        wait_for("the pooler serves", TIMEOUT, || paths(
            "-c search_path=tenant"
        )
        .ok()),
        "tenant\ntenant\ntenant"
    );
    assert!(!paths("").unwrap().contains("tenant"));
}

/// The manual's extensions, and those that PostGIS's own image creates.
const EXTENSIONS: &str = "hypopg, pg_cron, pg_partman, pg_repack, pg_stat_statements, pgaudit, vector, pg_trgm, \
    postgis, postgis_topology, fuzzystrmatch, postgis_tiger_geocoder";

#[test]
fn extensions_are_declared_extracted_imported_and_moved_with_their_rows() {
    let lab = Lab::new("newest-extensions");
    let folder = tempfile::tempdir().unwrap();
    let install = "apt-get update && apt-get install -y --no-install-recommends postgresql-17-postgis-3 postgresql-17-postgis-3-scripts";
    let recipe = format!(
        "FROM {}\nUSER 0\nRUN {install}\nUSER 999:999\n",
        image_of_major(17)
    );
    std::fs::write(folder.path().join("Dockerfile"), recipe).unwrap();
    let image = docker(&[
        "build",
        "--quiet",
        "--force-rm",
        "--label",
        lab.label(),
        folder.path().to_str().unwrap(),
    ]);
    let preloaded = "--env=PATRONI_EXTENSIONS=pg_cron,pg_stat_statements,pgaudit";
    let databases =
        format!("--env=PATRONI_DATABASES={{shop: {{owner: shop, extensions: [{EXTENSIONS}]}}}}");
    let (backups, logical) = (
        mount(&lab, "backups", "/backups"),
        "--env=PATRONI_POSTGRESQL_PARAMETERS_WAL_LEVEL=logical",
    );
    let source = serve_from(
        &lab,
        "source",
        &image,
        &[
            preloaded,
            &databases,
            "--env=PATRONI_ROLES={shop: {}}",
            logical,
            BACKUPS,
            &backups,
        ],
    );
    let state = "SELECT count(*), (SELECT count(*) FROM orders), (SELECT setconfig FROM pg_db_role_setting WHERE setrole = 0), \
        (SELECT string_agg(jobname, ',' ORDER BY jobid) FROM cron.job), (SELECT count(*) FROM public.spatial_ref_sys) FROM pg_extension";
    let shop = |member: &Container, statement: &str| sql_in(member, "shop", statement).unwrap();
    shop(
        &source,
        "ALTER DATABASE shop SET search_path = own, public; CREATE TABLE public.orders (id int PRIMARY KEY, at geometry); \
        INSERT INTO public.orders VALUES (1, 'POINT(1 1)'); SELECT cron.schedule('first', '0 3 * * *', 'SELECT 1')",
    );
    assert!(
        shop(&source, state).starts_with(r#"13|1|{"search_path=own, public"}|first|"#),
        "{}",
        source.logs()
    );

    back_up(&source);
    sql(&source, "SELECT pg_create_restore_point('then')");
    source
        .exec(&[
            "patronictl",
            "extract",
            "--to-name",
            "then",
            "--database",
            "shop",
            "--table",
            "orders",
        ])
        .unwrap();

    let copy = [
        preloaded,
        "--env=PATRONI_IMPORT_FROM=postgresql://postgres:super@source/shop",
        "--env=PATRONI_POSTGRESQL_PARAMETERS={cron.database_name: shop}",
    ];
    let imported = serve_from(&lab, "imported", &image, &copy);
    assert_eq!(shop(&imported, state), shop(&source, state));
    imported.stop();

    let secret = format!(
        "--env=PATRONI_SECRET={}",
        howdah_config::cluster_secret::ClusterSecret::generate()
    );
    let follow = [
        "--env=PATRONI_IMPORT_FOLLOW=logical",
        "--env=PATRONI_MEMBERS=moved",
        &secret,
    ];
    let moved = launch(&lab, "moved", &image, &[&copy[..], &follow].concat());
    wait_until("the move follows", TIMEOUT, || {
        moved
            .exec(&["patronictl", "move", "status"])
            .is_ok_and(|it| it.contains("Expected pause"))
    });
    shop(
        &source,
        "SELECT cron.schedule('second', '0 4 * * *', 'SELECT 2'); INSERT INTO public.spatial_ref_sys (srid) VALUES (990001)",
    );
    let expected = shop(&source, state);
    moved
        .exec(&[
            "patronictl",
            "move",
            "cutover",
            "--force",
            "--max-pause",
            "30",
        ])
        .unwrap();
    assert_eq!(shop(&moved, state), expected);
    drop(lab);
    docker(&["image", "rm", &image]);
}
