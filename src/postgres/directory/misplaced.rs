//! Finds the user's data when a volume is mounted one or two levels away from where the data directory expects it. A new cluster would hide it.

use std::fs;
use std::path::{Path, PathBuf};

use howdah_config::env;
use howdah_support::mounts::{is_mount_point, volumes_beside};

use super::{incomplete, lock, name_of, with_suffix};

/// The name of the default data directory in the volume.
const DATA: &str = "data";

/// Where other images have their volume, and the data directory in it.
const OTHER_IMAGES: [(&str, &str, &str); 6] = [
    (
        "Spilo",
        "/home/postgres/pgdata",
        "/home/postgres/pgdata/pgroot/data",
    ),
    (
        "TimescaleDB",
        "/home/postgres/pgdata",
        "/home/postgres/pgdata/data",
    ),
    (
        "TimescaleDB",
        "/home/postgres/pgdata/data",
        "/home/postgres/pgdata/data",
    ),
    ("Bitnami", "/bitnami/postgresql", "/bitnami/postgresql/data"),
    ("Bitnami", "/bitnami", "/bitnami/postgresql/data"),
    (
        "Red Hat",
        "/var/lib/pgsql/data",
        "/var/lib/pgsql/data/userdata",
    ),
];

/// Whether this user may not look into the directory, so that it may well hold a cluster.
fn is_unreadable(path: &Path) -> bool {
    let denied = |it: std::io::Error| it.kind() == std::io::ErrorKind::PermissionDenied;
    path.is_dir() && fs::metadata(path.join("PG_VERSION")).is_err_and(denied)
}

/// Whether `data_dir` has no database, and no member has run there.
fn is_new(data_dir: &Path) -> bool {
    !data_dir.join("PG_VERSION").exists() && !with_suffix(data_dir, lock::SUFFIX).exists()
}

/// Fails if `data_dir` is new and lies in an unnamed volume, beside a volume that none of the `settings` names, and that is empty or has a database.
/// The user believes that the database is in that volume.
///
/// # Errors
/// Names the volume, and what to set.
pub fn check_volumes_beside(
    data_dir: &Path,
    settings: &[String],
    environment: &dyn env::Environment,
) -> anyhow::Result<()> {
    if !is_new(data_dir) {
        return Ok(());
    }
    let is_unnamed = |volume: &PathBuf| !settings.iter().any(|text| names(text, volume));
    let all = volumes_beside(data_dir, env::VOLUME.as_ref()).into_iter();
    let mut places = (all.filter(is_unnamed)).flat_map(|it| [children(&it), vec![it]].concat());
    if let Some(found) = places.find(|it| is_cluster(it)) {
        let found = found.display();
        anyhow::bail!(
            "{found} has a database, but a new one would be created beside it, in {}, which is in an unnamed volume and would be lost with this \
             container. Set PGDATA={found}. For a new database, also mount a volume at {}",
            data_dir.display(),
            env::VOLUME
        );
    }
    let mut volumes = environment.empty_volumes_beside(data_dir).into_iter();
    let Some(volume) = volumes.find(is_unnamed) else {
        return Ok(());
    };
    let volume = volume.display();
    anyhow::bail!(
        "an empty volume is mounted at {volume}, but a new database would be created beside it, in {}, which is in an unnamed volume and would be \
         lost with this container. Mount the volume at {top} instead, or set PGDATA={volume}/{DATA} (or postgresql.data_dir, if you use that). \
         If that volume has another purpose, also mount one at {top}",
        data_dir.display(),
        top = env::VOLUME
    )
}

/// Whether a setting's value has this directory or a path below it, as `cp %p /var/lib/postgresql/archive/%f` does.
fn names(text: &str, directory: &Path) -> bool {
    let directory = directory.to_string_lossy();
    let continues_name = |it: char| it.is_alphanumeric() || "-_.".contains(it);
    (text.split(&*directory).skip(1)).any(|rest| !rest.starts_with(continues_name))
}

/// Fails if `data_dir` is new and a volume is mounted where another image keeps its data. The database would not be in that volume.
///
/// # Errors
/// Says where the data is, and what to set.
pub fn check_other_images(data_dir: &Path) -> anyhow::Result<()> {
    if !is_new(data_dir) {
        return Ok(());
    }
    let mounted = OTHER_IMAGES
        .iter()
        .filter(|(_, volume, _)| is_mount_point(volume.as_ref()));
    let Some((image, volume, data)) = mounted.min_by_key(|it| !is_cluster(it.2.as_ref())) else {
        return Ok(());
    };
    anyhow::bail!(
        "a volume is mounted at {volume}, where the image of {image} keeps its data, but a new database would be created outside it, in {}. \
         Set PATRONI_POSTGRESQL_DATA_DIR={data} and start the container as root (user: \"0\"), or mount an empty volume at {} instead",
        data_dir.display(),
        env::VOLUME
    )
}

fn is_cluster(path: &Path) -> bool {
    path.join("PG_VERSION").is_file() && path.join("global").is_dir()
}

/// The entries of a directory, without what Howdah sets aside or prepares, which has a dot or its own name in it.
fn children(path: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    let is_ours = |it: &PathBuf| {
        let name = name_of(it);
        name.contains("howdah") || (name.contains('.') && name.parse::<f32>().is_err())
    };
    let mut all: Vec<PathBuf> = entries
        .map(|it| it.path())
        .filter(|it| !is_ours(it))
        .collect();
    all.sort();
    all
}

/// Where the data is if the volume that held `data_dir` has moved between `volume` and its `data`.
fn shifted(data_dir: &Path, volume: &Path) -> Vec<PathBuf> {
    let Ok(below) = data_dir.strip_prefix(volume) else {
        return Vec::new();
    };
    let up = below.strip_prefix(DATA).ok().map(|rest| volume.join(rest));
    let mut places = Vec::from_iter(up);
    places.push(volume.join(DATA).join(below));
    // The image `postgres` has had both layouts, so neither is a neighbour's choice.
    if below == Path::new(DATA) {
        let is_major = |it: &PathBuf| name_of(it).parse::<u8>().is_ok();
        let majors = children(volume).into_iter().filter(is_major);
        places.extend(majors.flat_map(|it| [it.join("docker"), it.join(DATA), it]));
    } else if env::is_official_data_dir(&Path::new(env::VOLUME).join(below)) {
        places.push(volume.join(DATA));
    }
    places
}

/// Fails if `data_dir` has no cluster, but lies inside one, has one inside it, or would be one with another mount point. `volume` is the image's.
///
/// # Errors
/// Says where the data is, and how to use it.
pub fn check(data_dir: &Path, volume: &Path) -> anyhow::Result<()> {
    if data_dir.join("PG_VERSION").exists() || incomplete(data_dir).is_some() {
        return Ok(());
    }
    let above = data_dir.ancestors().skip(1).take(2).map(Path::to_owned);
    let below =
        (children(data_dir).into_iter()).flat_map(|it| [vec![it.clone()], children(&it)].concat());
    let mut beside = shifted(data_dir, volume);
    beside.retain(|it| !data_dir.starts_with(it));
    // A member that has run inside or beside another cluster goes on there, also when it must copy its data again.
    let has_run_here = with_suffix(data_dir, lock::SUFFIX).exists();
    let mut places = below.chain(above.chain(beside.clone()).filter(|_| !has_run_here));
    let Some(found) = places.find(|it| is_cluster(it)) else {
        // The image `postgres` keeps its data in `18/docker`, below a directory that may be closed too.
        let with_parents = beside.iter().flat_map(|it| it.ancestors().take(2));
        let closed = with_parents
            .filter(|it| !has_run_here && !data_dir.starts_with(it))
            .find(|it| is_unreadable(it));
        let Some(closed) = closed else { return Ok(()) };
        anyhow::bail!(
            "the data directory {} has no database, and {} may have one that this user cannot read. Start the container as root (user: \"0\") \
             with PGDATA set to that database, or use an empty volume",
            data_dir.display(),
            closed.display()
        );
    };
    anyhow::bail!(
        "the data directory {} has no database, but {} has one, which a new one would hide. {}. For a new database, use an empty volume or another PGDATA",
        data_dir.display(),
        found.display(),
        remedy(data_dir, &found, volume)
    )
}

/// How to use the cluster in `found`.
fn remedy(data_dir: &Path, found: &Path, volume: &Path) -> String {
    let data = volume.join(DATA);
    // The volume's top also holds the home directory and the files beside the data directory, so it cannot be the data directory.
    if found == volume {
        let data = data.display();
        return format!("Change that volume's mount point to {data}, with PGDATA={data}");
    }
    let in_place = format!(
        "To use it where it is, set PGDATA={} or postgresql.data_dir",
        found.display()
    );
    let is_one_up = (data_dir.strip_prefix(&data)).is_ok_and(|rest| found == volume.join(rest));
    let (from, to) = match found.starts_with(&data) && found != data {
        true => (data.display(), volume.display()),
        false if is_one_up => (volume.display(), data.display()),
        false => return in_place,
    };
    format!(
        "{in_place}. If the volume's mount point has changed to {from}, mount it at {to} again instead"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The error for a data directory in a volume that has clusters in these places.
    fn refusal(data_dir: &str, clusters: &[&str]) -> Option<String> {
        let root = tempfile::tempdir().unwrap();
        let volume = root.path().join("a/b/volume");
        for cluster in clusters.iter().map(|it| volume.join(it)) {
            fs::create_dir_all(cluster.join("global")).unwrap();
            fs::write(cluster.join("PG_VERSION"), "18\n").unwrap();
        }
        let error = check(&volume.join(data_dir), &volume).err()?;
        Some(error.to_string().replace(volume.to_str().unwrap(), "V"))
    }

    #[test]
    fn data_under_another_mount_point_is_named() {
        for (data_dir, cluster, remedy) in [
            ("data", "", "mount point to V/data, with PGDATA=V/data"),
            ("data", "data/data", "mount it at V again"),
            ("data", "data/18/docker", "mount it at V again"),
            ("data/pgdata", "pgdata", "mount it at V/data again"),
            ("data/pgdata", "data/data/pgdata", "mount it at V again"),
            ("data/pgdata", "data", "PGDATA=V/data "),
            ("18/docker", "", "mount point to V/data, with PGDATA=V/data"),
            ("data", "17/data", "PGDATA=V/17/data "),
            ("data", "17", "PGDATA=V/17 "),
            ("18/docker", "data", "PGDATA=V/data "),
            ("data", "18/docker", "PGDATA=V/18/docker "),
        ] {
            let said = refusal(data_dir, &[cluster]).unwrap();
            assert!(said.contains(remedy), "{data_dir}, {cluster}: {said}");
        }
    }

    #[test]
    fn a_setting_names_a_volume_only_by_its_whole_path() {
        let is_named = |text| names(text, "/v/wal".as_ref());
        assert!(is_named("/v/wal") && is_named("cp %p /v/wal/%f") && is_named("-X '/v/wal' -k"));
        assert!(!is_named("/v/wal2") && !is_named("/v/wal.old/a") && !is_named("/v"));
    }

    #[test]
    fn a_member_that_ran_near_another_cluster_may_copy_its_data_again() {
        for other in ["", "16/data"] {
            let volume = tempfile::tempdir().unwrap();
            let (volume, data_dir) = (volume.path(), volume.path().join(DATA));
            fs::create_dir_all(volume.join(other).join("global")).unwrap();
            fs::write(volume.join(other).join("PG_VERSION"), "16\n").unwrap();
            assert!(check(&data_dir, volume).is_err(), "{other}");
            fs::write(volume.join("data.lock"), "").unwrap();
            check(&data_dir, volume).unwrap();
        }
    }

    #[test]
    fn neighbours_old_copies_and_a_cluster_that_runs_this_way_are_no_obstacle() {
        for (data_dir, clusters) in [
            ("data", &["data.failed", "data.before-restore", "other"][..]),
            ("data", &["20270104"]),
            ("18/docker", &["17/docker", "17/data"]),
            ("other", &["data", "18/docker"]),
            ("data/other", &["data/pgdata"]),
            ("data", &["", "data"]),
            ("17/second", &["17/main"]),
        ] {
            assert_eq!(refusal(data_dir, clusters), None, "{data_dir}");
        }
    }
}
