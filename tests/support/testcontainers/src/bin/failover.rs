//! Kills the leader of a test cluster (docs/try-it.md), and checks that a new connection finds the committed row.
//!
//! `failover IMAGE:TAG NAME=VALUE`; the second argument is the container's label.

use std::error::Error;

use postgres::{Client, NoTls};
use testcontainers_modules::postgres::Postgres;
use testcontainers_modules::testcontainers::ImageExt as _;
use testcontainers_modules::testcontainers::core::{CmdWaitFor, ExecCommand};
use testcontainers_modules::testcontainers::runners::SyncRunner as _;

fn main() -> Result<(), Box<dyn Error>> {
    let argument = |number| std::env::args().nth(number).unwrap_or_default();
    let (image, label) = (argument(1), argument(2));
    let (name, tag) = image.rsplit_once(':').ok_or("the image has no tag")?;
    let (key, value) = label.split_once('=').ok_or("the label has no value")?;
    let howdah = Postgres::default().with_name(name).with_tag(tag);
    let howdah = howdah.with_label(key, value);

    let db = howdah.with_cmd(["cluster"]).start()?;
    let port = db.get_host_port_ipv4(5432)?;
    let url = format!("postgres://postgres:postgres@127.0.0.1:{port}/postgres");
    let mut client = Client::connect(&url, NoTls)?;
    client.batch_execute("CREATE TABLE orders AS SELECT 1 AS number")?;

    let kill = ExecCommand::new(["howdah", "cluster", "kill", "leader"]);
    db.exec(kill.with_cmd_ready_condition(CmdWaitFor::exit_code(0)))?;
    assert!(client.batch_execute("SELECT 1").is_err());

    let mut client = Client::connect(&url, NoTls)?;
    assert_eq!(client.execute("DELETE FROM orders", &[])?, 1);
    Ok(())
}
