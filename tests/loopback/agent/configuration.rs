//! How a real member handles configurations that users bring with them.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};

use testkit::members::Member as _;

use crate::cluster::{Cluster, Node, PROGRAMS, TIMEOUT, wait_until};

#[test]
fn credentials_in_the_old_spelling_protect_the_api() {
    let mut cluster = Cluster::prepare(1);
    let node = &mut cluster.nodes[0];
    let file = node.dir.join("patroni.yml");
    fs::write(&file, "restapi:\n  auth: operator:secret\n").unwrap();
    node.file = Some(file);
    node.start();
    wait_until("the API answers", TIMEOUT, || {
        node.status_of("/liveness").is_some()
    });
    let reload = |headers: &str| {
        let answer = node.ask_with(headers, "POST", "/reload", "");
        answer.expect("an answer").0
    };
    assert_eq!(reload(""), 401);
    // operator:wrong, operator:secret
    assert_eq!(reload("Authorization: Basic b3BlcmF0b3I6d3Jvbmc=\r\n"), 401);
    assert_eq!(reload("Authorization: Basic b3BlcmF0b3I6c2VjcmV0\r\n"), 202);
}

/// On a host, other users have accounts too, and can reach the socket.
#[test]
fn on_the_socket_of_a_new_cluster_local_users_are_who_they_are() {
    let mut cluster = Cluster::prepare(1);
    let node = &mut cluster.nodes[0];
    node.start();
    wait_until("it takes writes", TIMEOUT, || {
        node.sql("CREATE TABLE t ()").is_ok()
    });
    for directory in [node.dir.as_path(), node.dir.parent().unwrap()] {
        fs::set_permissions(directory, fs::Permissions::from_mode(0o755)).unwrap();
    }
    // The service's own user and root may log in as the superuser.
    assert_eq!(on_socket(node, "postgres", None).as_deref(), Ok("postgres"));
    node.query("CREATE ROLE nobody LOGIN");
    if rustix::process::geteuid().is_root() {
        let refused = on_socket(node, "postgres", Some(65534)).unwrap_err();
        assert!(refused.contains("Peer authentication failed"), "{refused}");
        assert_eq!(
            on_socket(node, "nobody", Some(65534)).as_deref(),
            Ok("nobody")
        );
    }
}

/// Logs in as `role` over the Unix socket, as this process's user or as `uid`, and returns `current_user`.
fn on_socket(node: &Node, role: &str, uid: Option<u32>) -> Result<String, String> {
    let mut psql = Command::new(format!("{PROGRAMS}/psql"));
    psql.args(["-wXqAt", "-c", "SELECT current_user", "-d"])
        .arg(format!(
            "host={} port={} user={role} dbname=postgres connect_timeout=2",
            node.dir.display(),
            node.port
        ))
        .current_dir("/")
        .stdin(Stdio::null());
    if let Some(uid) = uid {
        psql.uid(uid);
    }
    let output = psql.output().unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    match output.status.success() {
        true => Ok(text(&output.stdout)),
        false => Err(text(&output.stderr)),
    }
}
