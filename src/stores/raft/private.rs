//! A node that is not on the network. It listens on a free loopback port with a password of its own, and leaves both in a file that only its user
//! can read. A Unix socket would be simpler, but some volumes cannot hold one.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::{fs, io};

use howdah_config::secrets;
use howdah_core::secret::Secret;

/// Where a private node listens.
pub(super) const BIND_ADDRESS: &str = "127.0.0.1:0";

fn file(data_dir: &Path) -> PathBuf {
    data_dir.join("howdah.raft.access")
}

/// Tells this user's other processes how to reach the node.
pub(super) fn announce(data_dir: &Path, address: SocketAddr, password: &Secret) -> io::Result<()> {
    let text = format!("{address} {}", password.expose());
    secrets::place(&file(data_dir), text.as_bytes())
}

/// Removes what a private node has announced in this directory, if anything.
pub(super) fn withdraw(data_dir: &Path) -> io::Result<()> {
    match file(data_dir).exists() {
        true => fs::remove_file(file(data_dir)),
        false => Ok(()),
    }
}

/// The address and password of the private node in this directory, if there is one.
#[must_use]
pub(crate) fn find(data_dir: &Path) -> Option<(String, Secret)> {
    let text = fs::read_to_string(file(data_dir)).ok()?;
    let (address, password) = text.split_once(' ')?;
    Some((address.to_owned(), Secret::new(password)))
}
