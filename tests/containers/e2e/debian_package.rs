//! The Debian package, tested in Debian containers. It replaces Debian's Patroni package and takes over the member that Patroni ran.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::docker::{Container, Lab, docker, setting, wait_until};

/// The timeout of a wait. It allows for packages being installed meanwhile.
const TIMEOUT: Duration = Duration::from_secs(90);

/// What `pg_createconfig_patroni` would write, with a store on the same host.
const CONFIGURATION: &str = "\
scope: 15-main
name: host1
etcd: {host: 127.0.0.1:2379}
restapi: {listen: 127.0.0.1:8008, connect_address: 127.0.0.1:8008}
bootstrap:
  dcs: {ttl: 20, loop_wait: 2, retry_timeout: 4}
postgresql:
  listen: 127.0.0.1:5432
  connect_address: 127.0.0.1:5432
  data_dir: /var/lib/postgresql/15/main
  config_dir: /var/lib/postgresql/15/main
  bin_dir: /usr/lib/postgresql/15/bin
  authentication:
    superuser: {username: postgres, password: one}
    replication: {username: replicator, password: two}
";

fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

fn script(path: &str, arguments: &[&str]) -> String {
    let mut command = Command::new(root().join(path));
    // Compress as little as possible. The test binary is large, and the package is unpacked only once.
    command.args(arguments).env("COMPRESSION", "1");
    let output = command.output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{path}: {said}");
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

/// Starts the member as its systemd unit does, with the command name from Debian's Patroni package.
fn start(host: &Container) {
    host.shell("runuser -u postgres -- patroni /etc/patroni/config.yml >>/tmp/log 2>&1 &")
        .unwrap();
}

fn sql(host: &Container, text: &str) -> Result<String, String> {
    let script = format!("PGPASSWORD=one psql -h 127.0.0.1 -U postgres -XAtqc '{text}'");
    host.shell(&script)
}

/// Waits for the end of a bootstrap. Its server accepts the superuser before the member has the leader key.
fn await_leader(host: &Container, patronictl: &str) {
    wait_until("the member is listed as the leader", TIMEOUT, || {
        host.shell(&format!("{patronictl} list"))
            .is_ok_and(|it| it.contains("Leader"))
    });
}

fn await_write(host: &Container, text: &str) {
    let mut last = Ok(String::new());
    wait_until("the member takes a write", TIMEOUT, || {
        last = sql(host, text);
        last.is_ok()
    });
}

/// The threshold is systemd's exposure score in tenths. An unrestricted service scores 96 of 100.
#[test]
fn the_services_can_do_little_besides_their_work() {
    for unit in ["debian/howdah.service", "debian/howdah@.service"] {
        let mut command = Command::new("systemd-analyze");
        command.args(["security", "--no-pager", "--offline=true", "--threshold=45"]);
        let output = command.arg(root().join(unit)).output().unwrap();
        let said = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success(), "{unit}: {said}");
    }
}

#[test]
fn takes_the_place_of_patroni() {
    let binary = setting("BINARY").unwrap_or_else(|| "target/debug/howdah".to_owned());
    let package = script("debian/build.sh", &[&binary]);
    let lab = Lab::new("deb");
    let image = script("docker/base.sh", &["bookworm"]);
    let host = lab.run("host", &image, &["--init"], &["sleep", "infinity"]);
    let install = |packages: &str| {
        let script = format!(
            "export DEBIAN_FRONTEND=noninteractive
            apt-get install -y -qq --no-install-recommends {packages} 2>&1"
        );
        host.shell(&script).unwrap()
    };
    host.shell(
        "apt-get update -qq && mkdir -p /etc/postgresql-common \
        && echo create_main_cluster = false >/etc/postgresql-common/createcluster.conf",
    )
    .unwrap();
    install("patroni python3-etcd etcd-server postgresql-15 procps");
    host.shell("etcd --data-dir /tmp/etcd --enable-v2 >/tmp/etcd.log 2>&1 &")
        .unwrap();
    host.shell(&format!(
        "cat >/etc/patroni/config.yml <<'END'\n{CONFIGURATION}END"
    ))
    .unwrap();
    start(&host);
    await_leader(&host, "patronictl -c /etc/patroni/config.yml");
    await_write(&host, "create table kept (v int)");
    sql(&host, "insert into kept values (7)").unwrap();
    let system = "select system_identifier from pg_control_system()";
    let cluster = sql(&host, system).unwrap();
    host.shell("pkill -TERM -x patroni").unwrap();
    wait_until("Patroni has stopped PostgreSQL", TIMEOUT, || {
        host.shell("pgrep -x 'patroni|postgres'").is_err()
    });

    let name = Path::new(&package).file_name().unwrap().to_str().unwrap();
    let from = root().join(&package);
    docker(&[
        "cp",
        from.to_str().unwrap(),
        &format!("{}:/tmp/{name}", host.full),
    ]);
    install(&format!("/tmp/{name}"));
    assert!(
        host.shell("dpkg -s patroni | grep '^Status: install ok'")
            .is_err()
    );
    assert_eq!(
        host.shell("cat /etc/patroni/config.yml").unwrap() + "\n",
        CONFIGURATION
    );
    start(&host);
    await_write(&host, "insert into kept values (8)");
    assert_eq!(
        sql(
            &host,
            "select string_agg(v::text, $$,$$ order by v) from kept"
        )
        .as_deref(),
        Ok("7,8")
    );
    assert_eq!(sql(&host, system).as_ref(), Ok(&cluster));
    let list = host
        .shell("patronictl -c /etc/patroni/config.yml list")
        .unwrap();
    assert!(list.contains("Leader"), "{list}");
    host.shell("patronictl --help && test -s /usr/share/bash-completion/completions/patronictl")
        .unwrap();
}

/// Installs the package on a host that never had Patroni, fills in the marked settings, and starts the member.
#[test]
fn a_fresh_install_starts_as_the_user_of_its_service() {
    let binary = setting("BINARY").unwrap_or_else(|| "target/debug/howdah".to_owned());
    let package = script("debian/build.sh", &[&binary]);
    let lab = Lab::new("deb-fresh");
    let image = script("docker/base.sh", &["trixie"]);
    let host = lab.run("host", &image, &["--init"], &["sleep", "infinity"]);
    let from = root().join(&package);
    let to = format!("{}:/tmp/howdah.deb", host.full);
    docker(&["cp", from.to_str().unwrap(), &to]);
    host.shell(
        "export DEBIAN_FRONTEND=noninteractive
        apt-get update -qq && mkdir -p /etc/postgresql-common
        echo create_main_cluster = false >/etc/postgresql-common/createcluster.conf
        apt-get install -y -qq --no-install-recommends postgresql 2>&1
        apt-get install -y -qq --no-install-recommends /tmp/howdah.deb 2>&1",
    )
    .unwrap();
    let file = "/etc/patroni/config.yml";
    let rights = host.shell(&format!("stat -c '%U:%G %a' {file}"));
    assert_eq!(rights.as_deref(), Ok("root:postgres 640"));
    assert!(
        host.shell("ls /etc/systemd/system/howdah.service.d")
            .is_err(),
        "nobody was here before: the service is confined"
    );
    // Edit the file as a user would: set the scope, the data directory, the passwords and the store.
    host.shell(&format!(
        "sed -i -e '/^scope:/s/: .*/: demo/' -e '/data_dir:/s|: .*|: /var/lib/postgresql/demo|' -e \"s/'#FIXME'/one/\" \
            -e 's/listen: .*:5432/listen: 0.0.0.0:5432/' {file}
        printf '\\nraft:\\n  self_addr: 127.0.0.1:2222\\n  data_dir: /var/lib/postgresql/raft\\n' >>{file}"
    ))
    .unwrap();
    // Start the member with only the privileges that its unit allows.
    host.shell(&format!(
        "setpriv --reuid=postgres --regid=postgres --init-groups --no-new-privs --bounding-set=-all \
            env HOME=/var/lib/postgresql howdah {file} >>/tmp/log 2>&1 &"
    ))
    .unwrap();
    await_leader(&host, "patronictl");
    await_write(&host, "create table kept (v int)");
    host.shell("cd / && runuser -u postgres -- psql -wX -c 'table kept'")
        .unwrap();
    // A configuration that predates the install may have hooks that need more privileges, so the service must run unconfined.
    host.shell(
        "apt-get remove -y -qq howdah 2>&1
        apt-get install -y -qq --no-install-recommends /tmp/howdah.deb 2>&1",
    )
    .unwrap();
    let link = host.shell("readlink -e /etc/systemd/system/howdah.service.d/unconfined.conf");
    assert_eq!(link.as_deref(), Ok("/usr/share/howdah/unconfined.conf"));
}
