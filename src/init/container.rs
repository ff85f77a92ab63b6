//! What a container's surroundings need before the agent starts: the volume's owner, an unprivileged user with a name, and
//! a directory for sockets. Only init does this. It never touches the content of a data directory that has an owner.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, bail};
use rustix::process::{getegid, geteuid};

/// Given what another user may read: variables, with their texts, whose files are for root alone.
type Secrets = fn(&dyn Fn(&Path) -> bool) -> Vec<(String, String)>;

/// The container as the image lays it out.
#[derive(Debug, Clone)]
pub struct Container {
    /// PostgreSQL's data directory; its parent is the volume, or lies in it.
    pub data_dir: PathBuf,
    /// The directory that a new cluster keeps its WAL in, if that is not the data directory.
    pub wal_dir: Option<PathBuf>,
    /// Whom to become when started as root and the data directory has no owner yet.
    pub user: String,
    /// PostgreSQL's socket directory; a dangling link to a directory that does not exist yet is fine.
    pub socket_dir: PathBuf,
    /// What is handed on to the one who root becomes.
    pub secrets: Secrets,
}

/// Where Debian puts the library that gives a uid a name without touching /etc/passwd.
const NSS_WRAPPER_PLACES: [&str; 4] = [
    "/usr/lib/libnss_wrapper.so",
    "/usr/lib/x86_64-linux-gnu/libnss_wrapper.so",
    "/usr/lib/aarch64-linux-gnu/libnss_wrapper.so",
    "/usr/lib/howdah/libnss_wrapper.so",
];

/// In the image, the one program with the right to give a directory away, and then only an empty one that nobody uses.
const OWN_VOLUME: &str = "/usr/local/bin/own-volume";

/// The mode of the image's empty data directory (docker/Dockerfile).
const PLACEHOLDER_MODE: u32 = 0o1777;

/// A user as /etc/passwd has it.
#[derive(Debug, Clone, PartialEq, Eq)]
struct User {
    name: String,
    uid: u32,
    gid: u32,
    home: PathBuf,
}

fn users(passwd: &str) -> impl Iterator<Item = User> + '_ {
    passwd.lines().filter_map(|line| {
        let fields: Vec<&str> = line.split(':').collect();
        let [name, _, uid, gid, _, home, ..] = fields.as_slice() else {
            return None;
        };
        Some(User {
            name: (*name).to_owned(),
            uid: uid.parse().ok()?,
            gid: gid.parse().ok()?,
            home: PathBuf::from(home),
        })
    })
}

impl Container {
    /// Everything before the agent's start; the result is what to add to its environment.
    ///
    /// As root it hands the volume over and replaces this process by the same program as an unprivileged user, so it
    /// returns only if that fails.
    ///
    /// # Errors
    /// Root without the right to change the user; a volume that cannot be handed over.
    pub(crate) fn prepare(
        &self,
        arg0: &OsString,
        args: &[OsString],
    ) -> anyhow::Result<Vec<(OsString, OsString)>> {
        let passwd = fs::read_to_string("/etc/passwd").unwrap_or_default();
        if geteuid().is_root() {
            return Err(self.step_down(&passwd, arg0, args));
        }
        remove_placeholder(&self.data_dir);
        own_volume(&self.data_dir);
        self.other_volumes().for_each(|path| own_volume(&path));
        // Failing here is no reason to stop: PostgreSQL names the directory it misses.
        let _ = make_socket_dir(&self.socket_dir);
        if users(&passwd).any(|user| user.uid == geteuid().as_raw()) {
            return Ok(Vec::new());
        }
        Ok(self.name_for_nameless(&passwd))
    }

    /// Places besides the data directory where users mount volumes that PostgreSQL writes to.
    fn other_volumes(&self) -> impl Iterator<Item = PathBuf> {
        let sockets = fs::canonicalize(&self.socket_dir).ok();
        sockets.into_iter().chain(self.wal_dir.clone())
    }

    fn step_down(&self, passwd: &str, arg0: &OsString, args: &[OsString]) -> anyhow::Error {
        match self.try_step_down(passwd, arg0, args) {
            Ok(never) => match never {},
            Err(error) => error,
        }
    }

    fn try_step_down(
        &self,
        passwd: &str,
        arg0: &OsString,
        args: &[OsString],
    ) -> anyhow::Result<std::convert::Infallible> {
        let Some(standard) = users(passwd).find(|user| user.name == self.user) else {
            bail!(
                "started as root, and /etc/passwd has no user {:?} to become: start the container with --user",
                self.user
            );
        };
        let user = match fs::metadata(self.data_dir.join("PG_VERSION")) {
            // An existing cluster is run by whoever owns it.
            Ok(found) if found.uid() != 0 => User {
                uid: found.uid(),
                gid: found.gid(),
                ..standard
            },
            _ => standard,
        };
        hand_over(&self.data_dir, &user)?;
        for path in self.other_volumes() {
            // Existing data may need neither of them. Otherwise PostgreSQL names the directory that it cannot use.
            let _ = fs::create_dir_all(&path).map(|()| give(&path, &user, true));
        }
        let mut successor = Command::new("/proc/self/exe");
        for (name, text) in (self.secrets)(&|path| may_read(path, &user)) {
            successor.env_remove(format!("{name}_FILE")).env(name, text);
        }
        let failed = successor
            .arg0(arg0)
            .args(args)
            .uid(user.uid)
            .gid(user.gid)
            .env("HOME", &user.home)
            .env("USER", &user.name)
            .exec();
        Err(failed).with_context(|| {
            let User { uid, gid, .. } = user;
            format!(
                "become user {uid} (group {gid}): PostgreSQL does not run as root; start the container with --user {uid}:{gid}, or \
                 leave it the capabilities SETUID and SETGID"
            )
        })
    }

    /// PostgreSQL's programs insist on a name for their uid. The name comes from a private copy of the user list that only
    /// the agent and its children see.
    fn name_for_nameless(&self, passwd: &str) -> Vec<(OsString, OsString)> {
        let Some(library) = NSS_WRAPPER_PLACES
            .iter()
            .find(|place| Path::new(place).exists())
        else {
            return Vec::new();
        };
        let (uid, gid) = (geteuid().as_raw(), getegid().as_raw());
        let home = self
            .data_dir
            .parent()
            .unwrap_or(Path::new("/"))
            .display()
            .to_string();
        // The name must be new in the list, or the first entry would win.
        let others: String = passwd
            .lines()
            .filter(|line| !line.starts_with("postgres:"))
            .map(|line| format!("{line}\n"))
            .collect();
        let passwd = format!("{others}postgres:x:{uid}:{gid}:PostgreSQL:{home}:/bin/sh\n");
        let group = fs::read_to_string("/etc/group").unwrap_or_default();
        let named = group
            .lines()
            .any(|line| line.split(':').nth(2) == Some(gid.to_string().as_str()));
        let group = if named {
            group
        } else {
            format!("{group}howdah:x:{gid}:\n")
        };
        for dir in [
            self.socket_dir.as_path(),
            Path::new("/tmp"),
            Path::new("/dev/shm"),
        ] {
            let (users, groups) = (
                dir.join(format!("howdah-passwd-{uid}")),
                dir.join(format!("howdah-group-{uid}")),
            );
            if replace(&users, &passwd).is_ok() && replace(&groups, &group).is_ok() {
                return vec![
                    ("LD_PRELOAD".into(), (*library).into()),
                    ("NSS_WRAPPER_PASSWD".into(), users.into()),
                    ("NSS_WRAPPER_GROUP".into(), groups.into()),
                    ("HOME".into(), home.into()),
                ];
            }
        }
        Vec::new()
    }
}

/// Whether the mode of the file lets this user read it; of the directories above it a secret's are open.
fn may_read(path: &Path, user: &User) -> bool {
    let Ok(found) = fs::metadata(path) else {
        return true;
    };
    let class = if found.uid() == user.uid {
        0o400
    } else if found.gid() == user.gid {
        0o040
    } else {
        0o004
    };
    found.mode() & class != 0
}

/// Replaces a file in one step: the members of a test cluster write it while the others read it.
fn replace(path: &Path, text: &str) -> io::Result<()> {
    let temporary = path.with_extension(std::process::id().to_string());
    fs::write(&temporary, text)?;
    fs::rename(&temporary, path)
}

/// Whether this is the empty data directory that the image brings, or a volume that was made from it.
fn is_placeholder(found: &fs::Metadata) -> bool {
    found.mode() & 0o7777 == PLACEHOLDER_MODE
}

/// Makes room for a data directory of this user's own. The kernel refuses to remove one that holds anything or is a mount point.
fn remove_placeholder(data_dir: &Path) {
    if fs::metadata(data_dir).is_ok_and(|found| is_placeholder(&found)) {
        let _ = fs::remove_dir(data_dir);
    }
}

/// Docker makes the place of a volume as root. Where it cannot be had, the agent says what to do about it.
fn own_volume(data_dir: &Path) {
    let nearest = data_dir.ancestors().find(|path| path.exists());
    let is_unclaimed = |found: fs::Metadata| found.uid() == 0 || is_placeholder(&found);
    if let Some(place) = nearest.filter(|path| fs::metadata(path).is_ok_and(is_unclaimed)) {
        let quiet = || std::process::Stdio::null();
        let mut program = Command::new(OWN_VOLUME);
        // Without the program, or without its right, the place stays whose it is.
        let _ = program.arg(place).stdout(quiet()).stderr(quiet()).status();
    }
}

fn make_socket_dir(path: &Path) -> io::Result<()> {
    // create_dir does not follow a dangling link.
    let target = fs::read_link(path).unwrap_or_else(|_| path.to_owned());
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o775)
        .create(target)
}

/// Gives the data directory, and the volume it lies in, to the user, as far as they belong to root.
fn hand_over(data_dir: &Path, user: &User) -> anyhow::Result<()> {
    let parent = data_dir.parent().unwrap_or(Path::new("/"));
    let parent_is_new = !parent.exists();
    fs::create_dir_all(parent).with_context(|| format!("create {}", parent.display()))?;
    if !data_dir.exists() {
        fs::DirBuilder::new()
            .mode(0o700)
            .create(data_dir)
            .with_context(|| format!("create {}", data_dir.display()))?;
    }
    if parent_is_new || is_mount_point(parent) {
        give(parent, user, false)?;
    }
    // PostgreSQL wants to own it however open it is: a tmpfs is as open as /tmp.
    give_tree(data_dir, user, true)
}

fn is_mount_point(path: &Path) -> bool {
    let device = |path: &Path| fs::metadata(path).map(|found| found.dev()).ok();
    path.parent()
        .is_some_and(|above| device(above) != device(path))
}

/// `also_open`: even a directory that everybody may write, which is else as open as it needs to be.
fn give(path: &Path, user: &User, also_open: bool) -> anyhow::Result<bool> {
    let found =
        fs::symlink_metadata(path).with_context(|| format!("look at {}", path.display()))?;
    let is_open = found.is_dir() && found.permissions().mode() & 0o002 != 0;
    if found.uid() != 0 || (is_open && !also_open) {
        return Ok(false);
    }
    std::os::unix::fs::lchown(path, Some(user.uid), Some(user.gid)).with_context(|| {
        format!("give {} to user {}: start the container with --user {}:{}, or leave it the capability CHOWN", path.display(), user.uid, user.uid, user.gid)
    })?;
    Ok(true)
}

/// Descends only where root was the owner: a directory that already belongs to somebody is left as it is.
fn give_tree(path: &Path, user: &User, also_open: bool) -> anyhow::Result<()> {
    if !give(path, user, also_open)?
        || !fs::symlink_metadata(path).is_ok_and(|found| found.is_dir())
    {
        return Ok(());
    }
    for entry in fs::read_dir(path).with_context(|| format!("read {}", path.display()))? {
        give_tree(
            &entry
                .with_context(|| format!("read {}", path.display()))?
                .path(),
            user,
            false,
        )?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_user_list_is_read_line_by_line() {
        let found: Vec<User> = users("root:x:0:0:root:/root:/bin/sh\nbroken\npostgres:x:999:998::/var/lib/postgresql:/bin/sh\n").collect();
        assert_eq!(found.len(), 2);
        assert_eq!(
            found[1],
            User {
                name: "postgres".into(),
                uid: 999,
                gid: 998,
                home: "/var/lib/postgresql".into()
            }
        );
    }

    #[test]
    fn a_dangling_socket_directory_gets_its_target() {
        let dir = tempfile::tempdir().unwrap();
        let (link, target) = (dir.path().join("link"), dir.path().join("target/deep"));
        std::os::unix::fs::symlink(&target, &link).unwrap();
        make_socket_dir(&link).unwrap();
        assert!(target.is_dir());
        make_socket_dir(&link).unwrap();
    }
}
