//! Tells mount points from ordinary files and directories. All calls block.

use std::path::{Path, PathBuf};

/// A line of `/proc/self/mountinfo`.
struct Mount {
    /// The directory that is mounted, as a path in its own file system.
    source: PathBuf,
    place: PathBuf,
    /// Files can be written to it, and are not kept in memory only.
    keeps_files: bool,
}

impl Mount {
    fn parse(line: &str) -> Option<Mount> {
        let path = |text: &str| PathBuf::from(text.replace("\\040", " ").replace("\\134", "\\"));
        let mut fields = line.split(' ').skip(3);
        let (source, place, options) = (fields.next()?, fields.next()?, fields.next()?);
        let file_system = fields.skip_while(|it| *it != "-").nth(1);
        Some(Mount {
            source: path(source),
            place: path(place),
            keeps_files: options.starts_with("rw") && file_system != Some("tmpfs"),
        })
    }

    /// Whether this is a volume that the runtime has made for an image's `VOLUME`. Docker, Podman and containerd name one by 64 hexadecimal digits.
    fn is_unnamed_volume(&self) -> bool {
        let name = self.source.iter().rfind(|it| *it != "_data");
        let name = name.and_then(|it| it.to_str()).unwrap_or_default();
        name.len() == 64 && name.bytes().all(|it| it.is_ascii_hexdigit())
    }
}

/// The device would not show a bind mount from the same file system.
fn mounts() -> Vec<Mount> {
    let text = std::fs::read("/proc/self/mountinfo").unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    text.lines().filter_map(Mount::parse).collect()
}

fn mount_points() -> Vec<PathBuf> {
    mounts().into_iter().map(|it| it.place).collect()
}

/// If `path` lies in an unnamed volume, returns the user's own volumes that are mounted below `top`, beside `path`.
#[must_use]
pub fn volumes_beside(path: &Path, top: &Path) -> Vec<PathBuf> {
    beside(&mounts(), path, top)
}

fn beside(mounts: &[Mount], path: &Path, top: &Path) -> Vec<PathBuf> {
    let above = mounts.iter().filter(|it| path.starts_with(&it.place));
    let own = above.max_by_key(|it| it.place.as_os_str().len());
    if !own.is_some_and(Mount::is_unnamed_volume) {
        return Vec::new();
    }
    let named = (mounts.iter()).filter(|it| it.keeps_files && !it.is_unnamed_volume());
    named
        .map(|it| it.place.clone())
        .filter(|it| it.starts_with(top) && !it.starts_with(path) && !path.starts_with(it))
        .collect()
}

#[must_use]
pub fn is_mount_point(path: &Path) -> bool {
    path.canonicalize()
        .is_ok_and(|it| mount_points().contains(&it))
}

/// Whether no volume is mounted at this path or above it, so that in a container it is lost with the container.
#[must_use]
pub fn is_on_root_file_system(path: &Path) -> bool {
    let mounts = mount_points();
    let is_mounted = |path: &Path| {
        mounts
            .iter()
            .any(|it| it.parent().is_some() && path.starts_with(it))
    };
    // The name alone decides first, because a mount may hang.
    !mounts.is_empty()
        && !is_mounted(path)
        && path
            .ancestors()
            .find_map(|it| it.canonicalize().ok())
            .is_some_and(|it| !is_mounted(&it))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_volume_beside_an_unnamed_one_counts() {
        let id = "0a".repeat(32);
        let (docker, containerd) = (
            format!("/var/lib/docker/volumes/{id}/_data"),
            format!("/var/lib/containerd/containers/{id}/volumes/{id}"),
        );
        let named = "/var/lib/docker/volumes/db/_data";
        for (top, source, place, options, file_system, counts) in [
            (&*docker, named, "/v/pgdata", "rw", "ext4", true),
            (
                &containerd,
                "/srv/db",
                "/v/18/data",
                "rw,noatime",
                "xfs",
                true,
            ),
            (named, "/srv/db", "/v/pgdata", "rw", "ext4", false),
            (&docker, named, "/v/data", "rw", "ext4", false),
            (&docker, named, "/v/data/pg_wal", "rw", "ext4", false),
            (&docker, named, "/backups", "rw", "ext4", false),
            (&docker, named, "/v/pgdata", "ro", "ext4", false),
            (&docker, "/", "/v/pgdata", "rw", "tmpfs", false),
            (&docker, &containerd, "/v/pgdata", "rw", "ext4", false),
        ] {
            let text = format!(
                "1 0 0:1 / / rw - overlay overlay rw\n2 1 8:1 {top} /v rw master:1 - ext4 /dev/sda rw\n3 2 8:1 {source} {place} {options} - {file_system} none rw"
            );
            let mounts = Vec::from_iter(text.lines().filter_map(Mount::parse));
            let expected = Vec::from_iter(counts.then(|| PathBuf::from(place)));
            let found = beside(&mounts, "/v/data".as_ref(), "/v".as_ref());
            assert_eq!(found, expected, "{text}");
        }
    }
}
