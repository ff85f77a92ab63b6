//! Prepares a container before the agent starts: the volume's owner, an unprivileged user with a name, and a directory for sockets. Only init does
//! this. It never touches the contents of a data directory that belongs to a user other than root.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, bail};
use howdah_support::mounts::is_mount_point;
use rustix::process::{getegid, geteuid};

/// Takes a test of whether the unprivileged user may read a file. Returns the name and value of each secret variable whose file fails that test.
type Secrets = fn(&dyn Fn(&Path) -> bool) -> Vec<(String, String)>;

/// The container as the image lays it out.
#[derive(Debug, Clone)]
pub struct Container {
    /// PostgreSQL's data directory. Its parent is the volume or is inside it.
    pub data_dir: PathBuf,
    /// The directory that a new cluster keeps its WAL in, if that is not the data directory.
    pub wal_dir: Option<PathBuf>,
    /// The user to switch to if init starts as root and no other user owns the data directory yet.
    pub user: String,
    /// PostgreSQL's socket directory.
    pub socket_dir: PathBuf,
    /// The one for a read-only root file system.
    pub spare_socket_dir: PathBuf,
    /// Reads the secrets that root must pass on in the environment when it drops its privileges.
    pub secrets: Secrets,
}

/// Where Debian puts the library that gives a uid a name without touching /etc/passwd.
const NSS_WRAPPER_PATHS: [&str; 4] = [
    "/usr/lib/libnss_wrapper.so",
    "/usr/lib/x86_64-linux-gnu/libnss_wrapper.so",
    "/usr/lib/aarch64-linux-gnu/libnss_wrapper.so",
    "/usr/lib/howdah/libnss_wrapper.so",
];

/// The only program in the image that may change a directory's owner. It does so only for an empty, unused directory.
const OWN_VOLUME_PROGRAM: &str = "/usr/local/bin/own-volume";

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
    /// Prepares the container for the agent, and returns the variables to add to the agent's environment.
    ///
    /// As root, it gives the volume to an unprivileged user and re-executes this program as that user. It then returns only on failure.
    ///
    /// # Errors
    /// Fails if root cannot switch to the user, or cannot give the volume to it.
    pub fn prepare(
        &self,
        arg0: &OsString,
        args: &[OsString],
    ) -> anyhow::Result<Vec<(OsString, OsString)>> {
        let passwd = fs::read_to_string("/etc/passwd").unwrap_or_default();
        if geteuid().is_root() {
            return Err(self.drop_privileges(&passwd, arg0, args));
        }
        remove_placeholder(&self.data_dir);
        own_volume(&self.data_dir);
        self.other_volumes().for_each(|path| own_volume(&path));
        // A failure here is not fatal: PostgreSQL reports which directory is missing.
        for directory in [&self.socket_dir, &self.spare_socket_dir] {
            let _ = fs::DirBuilder::new()
                .recursive(true)
                .mode(0o775)
                .create(directory);
        }
        if users(&passwd).any(|user| user.uid == geteuid().as_raw()) {
            return Ok(Vec::new());
        }
        Ok(self.provide_user_name(&passwd))
    }

    /// Places besides the data directory where users mount volumes that PostgreSQL writes to.
    fn other_volumes(&self) -> impl Iterator<Item = PathBuf> {
        let sockets = fs::canonicalize(&self.socket_dir).ok();
        sockets.into_iter().chain(self.wal_dir.clone())
    }

    fn drop_privileges(&self, passwd: &str, arg0: &OsString, args: &[OsString]) -> anyhow::Error {
        match self.try_drop_privileges(passwd, arg0, args) {
            Ok(never) => match never {},
            Err(error) => error,
        }
    }

    fn try_drop_privileges(
        &self,
        passwd: &str,
        arg0: &OsString,
        args: &[OsString],
    ) -> anyhow::Result<!> {
        let Some(standard) = users(passwd).find(|user| user.name == self.user) else {
            bail!(
                "started as root, and /etc/passwd has no user {:?} to become: start the container with --user",
                self.user
            );
        };
        let user = match fs::metadata(self.data_dir.join("PG_VERSION")) {
            // An existing cluster runs as the owner of its files.
            Ok(found) if found.uid() != 0 => User {
                uid: found.uid(),
                gid: found.gid(),
                ..standard
            },
            _ => standard,
        };
        hand_over(&self.data_dir, &user)?;
        for path in self.other_volumes() {
            // Ignore failures, because an existing cluster may need neither directory. If it does, PostgreSQL reports the one that it cannot use.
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
                "become user {uid} (group {gid}): PostgreSQL does not run as root; start the container with --user {uid}:{gid}, or grant it the capabilities SETUID and SETGID"
            )
        })
    }

    /// Gives the current uid a user name, which PostgreSQL's programs require. The name comes from a private copy of the user list. Returns the
    /// variables that make the agent and its children use that copy.
    fn provide_user_name(&self, passwd: &str) -> Vec<(OsString, OsString)> {
        let Some(library) = NSS_WRAPPER_PATHS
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
        // The name must be unique in the list, because the first entry would win.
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
            self.spare_socket_dir.as_path(),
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

/// Whether the file's mode lets this user read it. The directories above it are not checked, because those of a secret are accessible to all.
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

/// Replaces a file atomically, because one member of a test cluster may write it while the others read it.
fn replace(path: &Path, text: &str) -> io::Result<()> {
    let temporary = path.with_extension(std::process::id().to_string());
    howdah_support::durable::replace(path, &temporary, 0o666, text.as_bytes())
}

/// Whether this is the image's empty data directory, or a volume that was created from it.
fn is_placeholder(found: &fs::Metadata) -> bool {
    found.mode() & 0o7777 == PLACEHOLDER_MODE
}

/// Removes the image's placeholder, so that this user can create its own data directory. The kernel refuses if it is not empty or is a mount point.
fn remove_placeholder(data_dir: &Path) {
    if fs::metadata(data_dir).is_ok_and(|found| is_placeholder(&found)) {
        let _ = fs::remove_dir(data_dir);
    }
}

/// Tries to take ownership of a volume, whose mount point Docker creates as root. If that fails, the agent later reports what to do.
fn own_volume(dir: &Path) {
    let nearest = dir.ancestors().find(|path| path.exists());
    let is_unclaimed = |found: fs::Metadata| found.uid() == 0 || is_placeholder(&found);
    if let Some(place) = nearest.filter(|path| fs::metadata(path).is_ok_and(is_unclaimed)) {
        let quiet = || std::process::Stdio::null();
        let mut program = Command::new(OWN_VOLUME_PROGRAM);
        // If the program is missing or lacks its privilege, the owner stays unchanged.
        let _ = program.arg(place).stdout(quiet()).stderr(quiet()).status();
    }
}

/// Gives the data directory and its volume to the user, where they belong to root.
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
    // The container's runtime creates the directories above a volume, and Howdah keeps files beside the data directory.
    let is_only_for_volume =
        is_mount_point(data_dir) && fs::read_dir(parent).is_ok_and(|it| it.count() == 1);
    if parent_is_new || is_only_for_volume || is_mount_point(parent) {
        give(parent, user, false)?;
    }
    // PostgreSQL must own its data directory even if that is world-writable, as a tmpfs is.
    chown_tree(data_dir, user, true)
}

/// Gives a path that root owns to the user, and returns whether it did. A world-writable directory is usable as it is, so it is changed only with
/// `also_open`.
fn give(path: &Path, user: &User, also_open: bool) -> anyhow::Result<bool> {
    let found =
        fs::symlink_metadata(path).with_context(|| format!("look at {}", path.display()))?;
    let is_open = found.is_dir() && found.permissions().mode() & 0o002 != 0;
    if found.uid() != 0 || (is_open && !also_open) {
        return Ok(false);
    }
    std::os::unix::fs::lchown(path, Some(user.uid), Some(user.gid)).with_context(|| {
        format!("give {} to user {}: start the container with --user {}:{}, or grant it the capability CHOWN", path.display(), user.uid, user.uid, user.gid)
    })?;
    Ok(true)
}

/// Gives a tree to the user. It descends only into directories that root owned, and leaves those of other users unchanged.
fn chown_tree(path: &Path, user: &User, also_open: bool) -> anyhow::Result<()> {
    // A file that is mounted into the data directory is the host's.
    let is_mounted_file = path.extension().is_some_and(|it| it == "conf") && is_mount_point(path);
    if is_mounted_file
        || !give(path, user, also_open)?
        || !fs::symlink_metadata(path).is_ok_and(|found| found.is_dir())
    {
        return Ok(());
    }
    for entry in fs::read_dir(path).with_context(|| format!("read {}", path.display()))? {
        chown_tree(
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
}
