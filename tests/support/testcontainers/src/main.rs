//! A typical test suite that uses Testcontainers. It starts a database and changes only the image name.
//!
//! Usage: `suite IMAGE LABEL`. It prints the database's answer.

use std::error::Error;

use postgres::{Client, NoTls};
use testcontainers_modules::postgres::Postgres;
use testcontainers_modules::testcontainers::ImageExt as _;
use testcontainers_modules::testcontainers::runners::SyncRunner as _;

fn main() -> Result<(), Box<dyn Error>> {
    let mut arguments = std::env::args().skip(1);
    let (Some(image), Some(label)) = (arguments.next(), arguments.next()) else {
        return Err("usage: suite IMAGE:TAG NAME=VALUE".into());
    };
    let (name, tag) = image.rsplit_once(':').ok_or("the image has no tag")?;
    let label = label.split_once('=').ok_or("the label has no value")?;
    let container = Postgres::default()
        .with_name(name)
        .with_tag(tag)
        .with_label(label.0, label.1)
        .start()?;
    let port = container.get_host_port_ipv4(5432)?;
    let address = format!("postgres://postgres:postgres@127.0.0.1:{port}/postgres");
    let question = "SELECT current_user || ' in ' || current_database()";
    let row = Client::connect(&address, NoTls)?.query_one(question, &[])?;
    println!("{}", row.get::<_, String>(0));
    Ok(())
}
