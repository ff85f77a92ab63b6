//! The test cluster's directory, with the ports and passwords that must stay the same when it is started again.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use howdah_config::secrets;
use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::fault::Member;
use super::ports::Reservation;

const LAYOUT_FILE: &str = "cluster.json";
/// The members' Unix sockets lie in the directory, and the path of a socket has at most 107 bytes.
const MAX_PATH_LENGTH: usize = 80;

/// One service of a member on the loopback address.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Service {
    /// The port on which the member listens.
    pub(super) own: u16,
    /// The port that the member advertises to others. `network` forwards it to `own`.
    pub(super) advertised: u16,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Ports {
    pub(super) postgres: Service,
    pub(super) api: Service,
    pub(super) store: Service,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Layout {
    pub(super) members: Vec<Ports>,
    /// The port of the router's page.
    pub(super) page: u16,
    /// The superuser's password, unless a variable sets one.
    pub(super) password: String,
    /// The password that the members use among themselves.
    pub(super) secret: String,
    is_throwaway: bool,
}

impl Layout {
    /// A layout whose ports are still to be chosen.
    pub(super) fn new(members: usize, is_throwaway: bool) -> Layout {
        Layout {
            members: vec![Ports::default(); members],
            page: 0,
            password: secrets::password(),
            secret: secrets::password(),
            is_throwaway,
        }
    }

    pub(super) fn each(&self) -> impl Iterator<Item = (Member, Ports)> {
        (0..).map(Member).zip(self.members.iter().copied())
    }

    /// Reserves every port, and chooses a free one where there is none yet.
    fn reserve(&mut self) -> anyhow::Result<Vec<Reservation>> {
        let members = self.members.iter_mut();
        let services = members.flat_map(|it| [&mut it.postgres, &mut it.api, &mut it.store]);
        let ports = services.flat_map(|it| [&mut it.own, &mut it.advertised]);
        let reserve = |port: &mut u16| {
            let reservation = Reservation::of(*port).with_context(|| {
                format!("the cluster needs port {port} of 127.0.0.1 again; free it, or start with an empty directory")
            })?;
            *port = reservation.port;
            Ok(reservation)
        };
        ports.chain([&mut self.page]).map(reserve).collect()
    }
}

pub(super) struct Directory {
    pub(super) path: PathBuf,
    pub(super) layout: Layout,
    /// Removes the directory, if this process made it for one run.
    temporary: Option<tempfile::TempDir>,
    _lock: File,
    _ports: Vec<Reservation>,
}

impl Directory {
    /// Opens the cluster that is kept at `kept`, or makes a new one there or in a temporary directory.
    pub(super) fn open(
        kept: Option<PathBuf>,
        members: usize,
        is_throwaway: bool,
    ) -> anyhow::Result<Directory> {
        let (path, temporary) = match kept {
            Some(path) => (path, None),
            None => {
                let made = tempfile::Builder::new()
                    .prefix("howdah-cluster-")
                    .permissions(std::os::unix::fs::PermissionsExt::from_mode(0o700))
                    .tempdir()
                    .context(
                        "cannot create a temporary directory; choose another location with --directory",
                    )?;
                (made.path().to_owned(), Some(made))
            }
        };
        let path = std::path::absolute(path)?;
        let unusable = format!("cannot keep a test cluster in {}", path.display());
        let opened = || {
            let lock = lock(&path)?;
            let mut layout = read_layout(&path, members, is_throwaway)?;
            let directory = Directory {
                _ports: layout.reserve()?,
                _lock: lock,
                path,
                layout,
                temporary,
            };
            directory.write(LAYOUT_FILE, &serde_json::to_value(&directory.layout)?)?;
            for (member, _) in directory.layout.each() {
                make_private(&home_of(&directory.path, member))?;
            }
            anyhow::Ok(directory)
        };
        opened().context(unusable)
    }

    /// Writes a file that only this user can read.
    pub(super) fn write(&self, name: &str, document: &Value) -> anyhow::Result<()> {
        let path = self.path.join(name);
        secrets::place(&path, format!("{document:#}\n").as_bytes())
            .with_context(|| format!("cannot write {}", path.display()))
    }

    /// Removes a temporary directory; one that the user named stays.
    pub(super) fn close(self) -> anyhow::Result<()> {
        let removed = self.temporary.map_or(Ok(()), tempfile::TempDir::close);
        removed.with_context(|| format!("cannot remove {}", self.path.display()))
    }
}

/// The directory with a member's data, its part of the store and its Unix socket.
pub(super) fn home_of(directory: &Path, member: Member) -> PathBuf {
    directory.join(member.to_string())
}

fn make_private(path: &Path) -> std::io::Result<()> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
}

/// Makes the directory if need be, and keeps other test clusters out of it.
fn lock(path: &Path) -> anyhow::Result<File> {
    let fits = |text: &str| text.len() <= MAX_PATH_LENGTH && !text.contains([',', '"']);
    ensure!(
        path.to_str().is_some_and(fits),
        "PostgreSQL's sockets need a path of at most {MAX_PATH_LENGTH} bytes of UTF-8, without commas and quotes"
    );
    make_private(path)?;
    let opened = File::open(path)?;
    let owner = opened.metadata()?.uid();
    ensure!(
        owner == rustix::process::geteuid().as_raw(),
        "it belongs to user {owner}; name a directory of your own"
    );
    flock(&opened, FlockOperation::NonBlockingLockExclusive)
        .context("another test cluster is running in it")?;
    Ok(opened)
}

fn read_layout(path: &Path, members: usize, is_throwaway: bool) -> anyhow::Result<Layout> {
    let layout: Layout = match fs::read(path.join(LAYOUT_FILE)) {
        Ok(bytes) => serde_json::from_slice(&bytes).context(LAYOUT_FILE)?,
        Err(error) if error.kind() != ErrorKind::NotFound => {
            return Err(error).context(LAYOUT_FILE);
        }
        Err(_) if fs::read_dir(path)?.next().is_some() => {
            bail!("it holds other files; name an empty directory")
        }
        Err(_) => Layout::new(members, is_throwaway),
    };
    let found = layout.members.len();
    ensure!(
        found == members,
        "the cluster there has {found} members; start it with --members {found}"
    );
    ensure!(
        layout.is_throwaway || !is_throwaway,
        "the cluster there was created as durable; start it without PATRONI_THROWAWAY"
    );
    Ok(layout)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(path: &Path, members: usize, is_throwaway: bool) -> String {
        let opened = Directory::open(Some(path.to_owned()), members, is_throwaway);
        format!("{:#}", opened.err().expect("a refusal"))
    }

    #[test]
    fn a_named_directory_is_kept_and_serves_one_cluster_at_a_time() {
        let place = tempfile::tempdir().unwrap();
        let path = place.path();
        let first = Directory::open(Some(path.to_owned()), 3, false).unwrap();
        assert!(refusal(path, 3, false).contains("another test cluster"));
        let before = first.layout.clone();
        first.close().unwrap();
        let after = read_layout(path, 3, false).unwrap();
        assert_eq!(
            (after.members, after.secret),
            (before.members, before.secret)
        );
        assert!(read_layout(path, 5, false).is_err());
        assert!(read_layout(path, 3, true).is_err());
    }

    #[test]
    fn a_directory_with_other_files_is_left_alone() {
        let place = tempfile::tempdir().unwrap();
        fs::write(place.path().join("PG_VERSION"), "17").unwrap();
        assert!(refusal(place.path(), 3, false).contains("other files"));
        assert_eq!(fs::read_dir(place.path()).unwrap().count(), 1);
    }
}
