//! Uses that need the container to start as root, as the `postgres` image does.

use crate::cluster::TIMEOUT;
use crate::docker::{Lab, image, try_run_once, wait_until};

#[test]
fn it_prepares_what_belongs_to_root_and_keeps_no_privilege() {
    let lab = Lab::new("root-image");
    let image = format!("{}-root", image());
    let mount = |name, place| format!("--volume={}:{place}:nocopy", lab.volume(name));
    let private = mount("private", "/private");
    let write = "echo hidden >/private/password && chmod 600 /private/password";
    try_run_once(&[&private, &image, "sh", "-c", write]).unwrap();
    let options = [
        "--security-opt=no-new-privileges",
        "--env=POSTGRES_PASSWORD_FILE=/private/password",
        "--env=POSTGRES_INITDB_WALDIR=/wal",
        &private,
        &mount("data", "/var/lib/postgresql/data"),
        &mount("wal", "/wal"),
        &mount("sockets", "/var/run/postgresql"),
    ];
    let db = lab.run("db", &image, &options, &[]);
    wait_until("`su - postgres` reaches it", TIMEOUT, || {
        db.shell("su - postgres -c \"psql -c 'CREATE TABLE t ()'\"")
            .is_ok()
    });
    db.shell("pg_dump -U postgres -f /private/dump && test -d /wal/archive_status")
        .unwrap();
    let status = db.shell("cat /proc/1/status").unwrap();
    for line in ["Uid:\t999\t999\t999\t999", "CapPrm:\t0000000000000000"] {
        assert!(status.contains(line), "{status}");
    }
}
