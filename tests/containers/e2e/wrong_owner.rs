//! A data directory that belongs to another user. The log names the owner, and the data is not changed.

use crate::cluster::TIMEOUT;
use crate::docker::{Lab, image, try_run_once, wait_until};

#[test]
fn a_directory_of_another_user_is_named_and_left_alone() {
    let lab = Lab::new("owner");
    let volume = lab.volume("data");
    let mount = format!("{volume}:/var/lib/postgresql");
    let settings = [
        "-e",
        "PATRONI_SCOPE=demo",
        "-e",
        "PATRONI_NAME=one",
        "-v",
        &mount,
    ];
    let container = lab.run("one", &image(), &settings, &[]);
    let sql = |text: &str| container.exec(&["psql", "-U", "postgres", "-XAtqc", text]);
    wait_until("the first write", TIMEOUT, || {
        sql("create table precious (v int)").is_ok()
    });
    container.stop();
    let as_root = |script: &str| {
        let image = image();
        let run = try_run_once(&["--user", "0:0", "-v", &mount, &image, "sh", "-c", script]);
        run.unwrap()
    };
    let contents =
        "cd /var/lib/postgresql/data && find . -type f | sort | xargs sha256sum | sha256sum";
    as_root("chown -R 4321:4321 /var/lib/postgresql/data");
    let before = as_root(contents);
    container.start();
    wait_until("the log says whose it is", TIMEOUT, || {
        let log = container.logs();
        log.contains("/var/lib/postgresql/data") && log.contains("4321")
    });
    assert!(container.is_running(), "it waits for a remedy");
    assert_eq!(as_root(contents), before, "something was written");
    as_root("chown -R 999:999 /var/lib/postgresql/data");
    wait_until("the table is still there", TIMEOUT, || {
        sql("select * from precious").is_ok()
    });
}
