//! Typical service definitions for the `postgres` image, written for this test. Each must start with its settings and keep them after a restart.

use std::fs;
use std::path::Path;

use crate::cluster::TIMEOUT;
use crate::docker::{Container, Lab, image, try_run_once, wait_until};

/// How many services run in parallel.
const TOGETHER: usize = 4;

/// One service definition.
struct Service {
    name: &'static str,
    /// Options of `docker run`. `{volume}` is an empty volume, `{files}` the directory of `files`.
    options: &'static str,
    /// The arguments after the image name.
    words: &'static str,
    files: &'static [(&'static str, &'static str)],
    /// The connection options for psql.
    psql: &'static str,
    /// The checks: each is a statement and its expected result.
    is: &'static [(&'static str, &'static str)],
}

/// The defaults of a service: a password and nothing else.
const PLAIN: Service = Service {
    name: "",
    options: "-e POSTGRES_PASSWORD=x",
    words: "",
    files: &[],
    psql: "-U postgres",
    is: &[("SELECT 1", "1")],
};

/// The defaults of a service with init scripts.
const SCRIPTS: Service = Service {
    options: "-e POSTGRES_PASSWORD=x -v {files}:/docker-entrypoint-initdb.d:ro",
    ..PLAIN
};

const SERVICES: &[Service] = &[
    Service {
        name: "only-a-password",
        is: &[
            ("SHOW max_connections", "100"),
            ("SHOW listen_addresses", "*"),
            (
                "SELECT datcollate FROM pg_database WHERE datname = 'postgres'",
                "en_US.UTF-8",
            ),
        ],
        ..PLAIN
    },
    Service {
        name: "user-and-database",
        options: "-e POSTGRES_USER=shop -e POSTGRES_PASSWORD=a'b\"c$d -e POSTGRES_DB=orders",
        psql: "-U shop -d orders",
        is: &[(
            "SELECT count(*) FROM pg_roles WHERE rolname = 'postgres'",
            "0",
        )],
        ..PLAIN
    },
    Service {
        name: "user-alone",
        options: "-e POSTGRES_USER=shop -e POSTGRES_PASSWORD=x",
        psql: "-U shop",
        is: &[("SELECT current_database()", "shop")],
        ..PLAIN
    },
    Service {
        name: "the-default-database-by-name",
        options: "-e POSTGRES_USER=postgres -e POSTGRES_PASSWORD=x -e POSTGRES_DB=postgres",
        ..PLAIN
    },
    Service {
        name: "nobody-needs-a-password",
        options: "-e POSTGRES_HOST_AUTH_METHOD=trust",
        ..PLAIN
    },
    Service {
        name: "password-from-a-file",
        options: "-e POSTGRES_PASSWORD_FILE=/run/secrets/password -v {files}:/run/secrets:ro",
        files: &[("password", "x\n")],
        ..PLAIN
    },
    Service {
        name: "arguments-of-initdb",
        options: "-e POSTGRES_PASSWORD=x -e POSTGRES_INITDB_ARGS=--locale=C\u{a0}--wal-segsize=32",
        is: &[
            ("SELECT datcollate FROM pg_database LIMIT 1", "C"),
            ("SHOW wal_segment_size", "32MB"),
        ],
        ..PLAIN
    },
    Service {
        name: "time-zone",
        options: "-e POSTGRES_PASSWORD=x -e TZ=UTC -e PGTZ=UTC",
        ..PLAIN
    },
    Service {
        name: "data-in-memory",
        options: "-e POSTGRES_PASSWORD=x --tmpfs /var/lib/postgresql/data --shm-size=256m",
        words: "postgres -c fsync=off -c full_page_writes=off -c synchronous_commit=off",
        is: &[("SHOW fsync", "off"), ("SHOW full_page_writes", "off")],
        ..PLAIN
    },
    Service {
        name: "volume-for-the-data",
        options: "-e POSTGRES_PASSWORD=x -v {volume}:/var/lib/postgresql/data",
        ..PLAIN
    },
    Service {
        name: "volume-for-everything",
        options: "-e POSTGRES_PASSWORD=x -v {volume}:/var/lib/postgresql",
        ..PLAIN
    },
    Service {
        name: "data-below-the-volume",
        options: "-e POSTGRES_PASSWORD=x -e PGDATA=/var/lib/postgresql/data/pgdata -v {volume}:/var/lib/postgresql/data",
        is: &[("SHOW data_directory", "/var/lib/postgresql/data/pgdata")],
        ..PLAIN
    },
    Service {
        name: "data-elsewhere",
        options: "-e POSTGRES_PASSWORD=x -e PGDATA=/pgdata -v {volume}:/pgdata",
        is: &[("SHOW data_directory", "/pgdata")],
        ..PLAIN
    },
    Service {
        name: "data-below-a-volume-elsewhere",
        options: "-e POSTGRES_PASSWORD=x -e PGDATA=/data/pg -v {volume}:/data",
        is: &[("SHOW data_directory", "/data/pg")],
        ..PLAIN
    },
    Service {
        name: "settings-behind-the-name",
        words: "-c max_connections=200 -c shared_buffers=64MB",
        is: &[
            ("SHOW max_connections", "200"),
            ("SHOW shared_buffers", "64MB"),
        ],
        ..PLAIN
    },
    Service {
        name: "logical-decoding",
        words: "postgres -c wal_level=logical -c max_wal_senders=20 -c max_replication_slots=20",
        is: &[
            ("SHOW wal_level", "logical"),
            ("SHOW max_wal_senders", "20"),
            ("SHOW max_replication_slots", "20"),
        ],
        ..PLAIN
    },
    Service {
        name: "long-options",
        words: "postgres --max_connections=60 --log_statement=all -N 70",
        is: &[
            ("SHOW max_connections", "70"),
            ("SHOW log_statement", "all"),
        ],
        ..PLAIN
    },
    Service {
        name: "another-port-as-an-option",
        words: "-p 5433",
        psql: "-U postgres -p 5433",
        ..PLAIN
    },
    Service {
        name: "another-port-by-variable",
        options: "-e POSTGRES_PASSWORD=x -e PGPORT=5434",
        is: &[("SHOW port", "5434")],
        ..PLAIN
    },
    Service {
        name: "configuration-file",
        options: "-e POSTGRES_PASSWORD=x -v {files}:/etc/postgresql:ro",
        words: "postgres -c config_file=/etc/postgresql/postgresql.conf",
        files: &[(
            "postgresql.conf",
            "listen_addresses = '*'\nport = 5435\nmax_connections = 77\nwal_level = logical\nwork_mem = 7MB\n",
        )],
        psql: "-U postgres -p 5435",
        is: &[
            ("SHOW max_connections", "77"),
            ("SHOW wal_level", "logical"),
            ("SHOW work_mem", "7MB"),
        ],
    },
    Service {
        name: "access-file",
        options: "-e POSTGRES_PASSWORD=x -v {files}:/etc/postgresql:ro",
        words: "-c hba_file=/etc/postgresql/pg_hba.conf",
        files: &[(
            "pg_hba.conf",
            "local all all trust\nhost all all all trust\n",
        )],
        is: &[("SHOW hba_file", "/etc/postgresql/pg_hba.conf")],
        ..PLAIN
    },
    Service {
        name: "tables-by-script",
        files: &[
            ("1-schema.sql", "CREATE TABLE item (id int);"),
            (
                "2-rows.sql",
                "INSERT INTO item SELECT generate_series(1, 3);",
            ),
        ],
        is: &[("SELECT count(*) FROM item", "3")],
        ..SCRIPTS
    },
    Service {
        name: "several-databases",
        options: "-e POSTGRES_PASSWORD=x -e MORE=one,two -v {files}:/docker-entrypoint-initdb.d:ro",
        files: &[(
            "more.sh",
            "for name in ${MORE//,/ }; do\n  psql -v ON_ERROR_STOP=1 -U \"$POSTGRES_USER\" -c \"CREATE DATABASE $name\"\ndone\n",
        )],
        is: &[(
            "SELECT count(*) FROM pg_database WHERE datname IN ('one', 'two')",
            "2",
        )],
        ..PLAIN
    },
    Service {
        name: "replication-by-hand",
        files: &[(
            "role.sql",
            "CREATE ROLE replicator REPLICATION LOGIN PASSWORD 'mine';",
        )],
        is: &[(
            "SELECT rolreplication FROM pg_roles WHERE rolname = 'replicator'",
            "t",
        )],
        ..SCRIPTS
    },
    Service {
        name: "lines-by-script",
        files: &[(
            "settings.sh",
            "cat >>\"$PGDATA/postgresql.conf\" <<END\nwal_level = logical\nwork_mem = '8MB'\nEND\necho 'host all guest all reject' >>\"$PGDATA/pg_hba.conf\"\n",
        )],
        is: &[
            ("SHOW wal_level", "logical"),
            ("SHOW work_mem", "8MB"),
            (
                "SELECT count(*) FROM pg_hba_file_rules WHERE user_name = '{guest}'",
                "1",
            ),
        ],
        ..SCRIPTS
    },
    Service {
        name: "changed-lines-by-script",
        files: &[(
            "settings.sh",
            "sed -i \"s/^#*max_connections *=.*/max_connections = 88/\" \"$PGDATA/postgresql.conf\"\n",
        )],
        is: &[("SHOW max_connections", "88")],
        ..SCRIPTS
    },
    Service {
        name: "another-file-by-script",
        options: "-e POSTGRES_PASSWORD=x -v {files}:/docker-entrypoint-initdb.d:ro",
        files: &[
            (
                "own.conf",
                "listen_addresses = '*'\nmax_connections = 66\nwork_mem = 6MB\n",
            ),
            (
                "settings.sh",
                "cp /docker-entrypoint-initdb.d/own.conf \"$PGDATA/postgresql.conf\"\n",
            ),
        ],
        is: &[("SHOW max_connections", "66"), ("SHOW work_mem", "6MB")],
        ..PLAIN
    },
    Service {
        name: "settings-by-sql",
        files: &[(
            "settings.sql",
            "ALTER SYSTEM SET max_connections = 44; ALTER SYSTEM SET jit = off;",
        )],
        is: &[("SHOW max_connections", "44"), ("SHOW jit", "off")],
        ..SCRIPTS
    },
    Service {
        name: "scripts-in-a-row",
        files: &[
            ("10-second.sh", "test \"$PWD\" = / && export STEP=10\n"),
            (
                "1-third.sh",
                "docker_process_sql -c \"CREATE TABLE steps AS SELECT $STEP AS last\"\nexit 0\n",
            ),
            ("2-last.sql", "UPDATE steps SET last = last + 2;"),
        ],
        is: &[("SELECT last FROM steps", "12")],
        ..SCRIPTS
    },
    Service {
        name: "extensions",
        words: "-c shared_preload_libraries=pg_stat_statements",
        files: &[(
            "extensions.sql",
            "CREATE EXTENSION pg_stat_statements; CREATE EXTENSION vector; CREATE EXTENSION \"uuid-ossp\";",
        )],
        is: &[("SELECT count(*) > 0 FROM pg_stat_statements", "t")],
        ..SCRIPTS
    },
    Service {
        name: "any-user",
        options: "-e POSTGRES_PASSWORD=x --user 1234:1234",
        ..PLAIN
    },
    Service {
        name: "root",
        options: "-e POSTGRES_PASSWORD=x --user 0 -v {volume}:/var/lib/postgresql/data",
        ..PLAIN
    },
    Service {
        name: "read-only",
        options: "-e POSTGRES_PASSWORD=x --read-only --tmpfs /tmp --tmpfs /run -v {volume}:/var/lib/postgresql/data",
        ..PLAIN
    },
    Service {
        name: "no-capabilities",
        options: "-e POSTGRES_PASSWORD=x --cap-drop ALL --security-opt no-new-privileges",
        ..PLAIN
    },
    Service {
        name: "no-new-privileges-with-a-volume",
        options: "-e POSTGRES_PASSWORD=x --security-opt no-new-privileges -v {volume}:/var/lib/postgresql/data",
        ..PLAIN
    },
    Service {
        name: "any-user-with-a-volume",
        options: "-e POSTGRES_PASSWORD=x --user 1234:1234 -v {volume}:/var/lib/postgresql/data",
        ..PLAIN
    },
    Service {
        name: "volume-for-the-sockets",
        options: "-e POSTGRES_PASSWORD=x -v {volume}:/var/run/postgresql",
        ..PLAIN
    },
    Service {
        name: "volume-for-the-wal",
        options: "-e POSTGRES_PASSWORD=x -e POSTGRES_INITDB_WALDIR=/wal -v {volume}:/wal",
        is: &[("SELECT (pg_stat_file('/wal/archive_status')).isdir", "t")],
        ..PLAIN
    },
    Service {
        name: "another-init",
        options: "-e POSTGRES_PASSWORD=x --init --stop-signal SIGINT",
        ..PLAIN
    },
    Service {
        name: "stopped-at-once",
        options: "-e POSTGRES_PASSWORD=x --stop-signal SIGQUIT",
        ..PLAIN
    },
    Service {
        name: "health-of-its-own",
        options: "-e POSTGRES_PASSWORD=x --health-cmd pg_isready --health-interval=1s --health-retries=30",
        ..PLAIN
    },
    Service {
        name: "log-in-a-file",
        words: "-c logging_collector=on -c log_directory=/var/log/postgresql -c log_filename=postgresql.log",
        is: &[(
            "SELECT (pg_stat_file('/var/log/postgresql/postgresql.log')).size > 0",
            "t",
        )],
        ..PLAIN
    },
    Service {
        name: "sockets-elsewhere",
        words: "-c unix_socket_directories=/tmp",
        psql: "-U postgres -h /tmp",
        ..PLAIN
    },
];

fn write(directory: &Path, files: &[(&str, &str)]) {
    let open = |path: &Path| rustix::fs::chmod(path, rustix::fs::Mode::from_raw_mode(0o755));
    open(directory).unwrap();
    for (name, text) in files {
        fs::write(directory.join(name), text).unwrap();
        let readable = rustix::fs::Mode::from_raw_mode(0o644);
        rustix::fs::chmod(directory.join(name), readable).unwrap();
    }
}

/// Describes the first check that fails, or returns `None` if all pass.
fn wrong(container: &Container, service: &Service) -> Option<String> {
    let psql = ["psql", "-wXAtq"].into_iter();
    let psql: Vec<&str> = psql.chain(service.psql.split(' ')).collect();
    service.is.iter().find_map(|(statement, answer)| {
        let found = container.exec(&[&psql[..], &["-c", statement]].concat());
        (found.as_deref() != Ok(answer)).then(|| format!("{statement}: {found:?}"))
    })
}

fn run(lab: &Lab, service: &Service) {
    let files = tempfile::tempdir().unwrap();
    write(files.path(), service.files);
    let volume = match service.options.contains("{volume}") {
        true => lab.volume(service.name),
        false => String::new(),
    };
    let options = service
        .options
        .replace("{files}", &files.path().display().to_string())
        .replace("{volume}", &volume);
    let options: Vec<String> = options
        .split(' ')
        .map(|word| word.replace('\u{a0}', " "))
        .collect();
    let options: Vec<&str> = options.iter().map(String::as_str).collect();
    let words: Vec<&str> = service.words.split_whitespace().collect();
    let container = lab.run(service.name, &image(), &options, &words);
    for moment in ["at first", "after a restart"] {
        let mut last = None;
        let what = format!("{} is as it was written {moment}", service.name);
        let asked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            wait_until(&what, TIMEOUT, || {
                last = wrong(&container, service);
                last.is_none()
            });
        }));
        assert!(asked.is_ok(), "{what}: {last:?}\n{}", container.logs());
        if moment == "at first" {
            container.restart();
        }
    }
    container.stop();
}

#[test]
fn services_written_for_the_official_image_start_and_keep_their_settings() {
    let lab = Lab::new("services");
    let mut failed = Vec::new();
    for some in SERVICES.chunks(TOGETHER) {
        std::thread::scope(|scope| {
            let running = some.iter().map(|service| {
                let lab = &lab;
                (service.name, scope.spawn(move || run(lab, service)))
            });
            let running: Vec<_> = running.collect();
            for (name, thread) in running {
                if thread.join().is_err() {
                    failed.push(name);
                }
            }
        });
    }
    assert!(failed.is_empty(), "{failed:?}");
}

/// An existing data directory needs no variables. Here it comes from an earlier container of the same image.
#[test]
fn existing_data_start_without_a_variable() {
    let lab = Lab::new("existing");
    let mount = format!("{}:/var/lib/postgresql/data", lab.volume("data"));
    let first = lab.run(
        "first",
        &image(),
        &[
            "-e",
            "POSTGRES_USER=me",
            "-e",
            "POSTGRES_PASSWORD=x",
            "-v",
            &mount,
        ],
        &[],
    );
    let is_there = |container: &Container| {
        wait_until("it takes writes", TIMEOUT, || {
            let ask = ["psql", "-wXAtqU", "me", "-c", "CREATE TEMP TABLE t ()"];
            container.exec(&ask).is_ok()
        });
    };
    is_there(&first);
    first.stop();
    is_there(&lab.run("second", &image(), &["-v", &mount], &[]));
}

/// A custom entry point can use the official image's shell functions and helper programs.
#[test]
fn derived_images_find_the_programs_of_the_official_one() {
    let lab = Lab::new("functions");
    let files = tempfile::tempdir().unwrap();
    let own = "set -e\n. docker-entrypoint.sh\ndocker_setup_env\ndocker_create_db_directories\n\
        if [ -z \"$DATABASE_ALREADY_EXISTS\" ]; then\n  docker_verify_minimum_env\n  docker_init_database_dir\n  pg_setup_hba_conf \"$@\"\n  \
        docker_temp_server_start \"$@\"\n  docker_setup_db\n  docker_process_init_files /own/*.sql\n  docker_temp_server_stop\nfi\nexec \"$@\"\n";
    let member = ". docker-entrypoint.sh\necho \"before the member\"\n_main \"$@\"\n";
    let texts = [
        ("own.sh", own),
        ("member.sh", member),
        ("1.sql", "CREATE TABLE made ();"),
    ];
    write(files.path(), &texts);
    let mount = format!("{}:/own:ro", files.path().display());
    let variables = [
        "-e",
        "POSTGRES_PASSWORD=x",
        "-e",
        "POSTGRES_DB=shop",
        "-v",
        &mount,
    ];
    let start = |name: &str, script: &str| {
        let script = format!("/own/{script}");
        let options = [&variables[..], &["--entrypoint", "bash"]].concat();
        lab.run(
            name,
            &image(),
            &options,
            &[&script, "postgres", "-c", "work_mem=5MB"],
        )
    };
    let show = [
        "psql",
        "-wXAtqU",
        "postgres",
        "-d",
        "shop",
        "-c",
        "SHOW work_mem",
    ];
    for container in [start("plain", "own.sh"), start("member", "member.sh")] {
        wait_until("it has its setting", TIMEOUT, || {
            container.exec(&show).as_deref() == Ok("5MB")
        });
    }
    let script = "gosu postgres id -un && docker-ensure-initdb.sh >/dev/null 2>&1 && cat \"$PGDATA/PG_VERSION\" && \
        grep -c \"^listen_addresses = '[*]'\" /usr/share/postgresql/postgresql.conf.sample";
    for user in ["999", "0"] {
        let options = [
            "--user",
            user,
            "-e",
            "POSTGRES_PASSWORD=x",
            &image(),
            "bash",
            "-c",
            script,
        ];
        let said = try_run_once(&options).unwrap();
        assert!(
            said.starts_with("postgres\n") && said.ends_with("\n1"),
            "{user}: {said}"
        );
    }
}
