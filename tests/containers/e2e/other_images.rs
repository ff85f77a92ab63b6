//! Migration from other images. Their data directories must work with this image, using the compose files from the manual.

use crate::cluster::TIMEOUT;
use crate::docker::{Lab, image, try_run_once, wait_until};
use crate::manual::Example;

/// How the other image sets up its server.
struct Other {
    /// Where its volume is mounted.
    mount: &'static str,
    data_dir: &'static str,
    user: u32,
    password: &'static str,
    replication: &'static str,
    /// A shell script with the image's other changes to the data directory.
    more: &'static str,
}

fn is_taken_over(story: &str, other: &Other) {
    let lab = Lab::new(story);
    let volume = lab.volume("data");
    let (data_dir, user, mount) = (other.data_dir, other.user, other.mount);
    let (password, replication, more) = (other.password, other.replication, other.more);
    let make = format!(
        "set -e
        useradd --non-unique --uid {user} --gid 0 other
        mkdir -p {data_dir} && chown -R {user}:0 {mount}
        as_other() {{ setpriv --reuid {user} --regid 0 --clear-groups \"$@\"; }}
        as_other initdb -D {data_dir} -U postgres --locale=en_US.UTF-8 >/dev/null
        as_other postgres --single -D {data_dir} postgres >/dev/null <<END
alter role postgres password '{password}';
create role {replication} login replication password '{password}';
create table kept as select 1 as v;
END
        cd {data_dir}
        {more}"
    );
    let place = format!("{volume}:{mount}");
    try_run_once(&["--user", "0", "-v", &place, &image(), "sh", "-c", &make]).unwrap();

    let (key, value) = lab.label().split_once('=').unwrap();
    let change = format!(
        "services: {{db: {{network_mode: bridge, labels: {{{key}: {value}}}}}}}
volumes: {{data: {{external: true, name: {volume}}}}}\n"
    );
    let page = "docs/postgres-image.md";
    let example = Example::with(page, &format!("data:{mount}"), &lab, &change);
    let output = example.up(&["-d"]);
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{said}");
    let container = example.container(&lab, "db");
    let login = format!("host=127.0.0.1 user=postgres password={password}");
    let ask = |statement: &str| container.exec(&["psql", "-wXAtqc", statement, &login]);
    wait_until(
        "everything is there, and can be written to",
        TIMEOUT,
        || ask("insert into kept values (2) returning v").is_ok(),
    );
    assert_eq!(ask("select min(v) from kept").unwrap(), "1");
    let owner = container.exec(&["stat", "-c", "%u", data_dir]).unwrap();
    assert_eq!(owner, user.to_string(), "the files belong to whom they did");
}

/// Spilo's data directory has Patroni's configuration files, which preload libraries that this image lacks.
#[test]
fn spilo() {
    is_taken_over(
        "spilo",
        &Other {
            mount: "/home/postgres/pgdata",
            data_dir: "/home/postgres/pgdata/pgroot/data",
            user: 101,
            password: "zalando",
            replication: "standby",
            more: "mv postgresql.conf postgresql.base.conf
                echo \"include 'postgresql.base.conf'\" >postgresql.conf
                echo \"shared_preload_libraries = 'bg_mon,pg_auth_mon'\" >>postgresql.conf
                chown 101 postgresql.conf",
        },
    );
}

/// Bitnami keeps the configuration files in the image, not in the volume.
#[test]
fn bitnami() {
    is_taken_over(
        "bitnami",
        &Other {
            mount: "/bitnami/postgresql",
            data_dir: "/bitnami/postgresql/data",
            user: 1001,
            password: "adminpassword",
            replication: "repmgr",
            more: "rm postgresql.conf pg_hba.conf pg_ident.conf",
        },
    );
}
