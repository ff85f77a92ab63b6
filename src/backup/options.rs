//! pgBackRest's configuration file, which the archiver, standbys and backups share, and the pgBackRest commands that PostgreSQL runs.
//!
//! The user's `PGBACKREST_…` variables are passed on unchanged, and take precedence over the file.

use std::path::{Path, PathBuf};

use howdah_config::backup::{Backup, Location, Repository, Stanza};
use howdah_config::restore::Restore;
use howdah_view::backups::inventory::BackupInfo;

use super::gate;

/// The directory beside the data directory in which this member keeps its files for pgBackRest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WorkDirectory(PathBuf);

impl WorkDirectory {
    /// Returns `<data_dir>.pgbackrest`.
    #[must_use]
    pub fn of(data_dir: &Path) -> WorkDirectory {
        let mut name = data_dir.file_name().unwrap_or_default().to_owned();
        name.push(".pgbackrest");
        WorkDirectory(howdah_config::parent_of(data_dir).join(name))
    }

    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.0
    }

    #[must_use]
    pub fn configuration(&self) -> PathBuf {
        self.0.join("pgbackrest.conf")
    }

    /// The configuration file for backups before the cutover of a move.
    #[must_use]
    pub(crate) fn move_configuration(&self) -> PathBuf {
        self.0.join("move.conf")
    }

    /// The file that names the stanza while such a backup runs.
    #[must_use]
    pub(crate) fn move_stanza(&self) -> PathBuf {
        self.0.join("move-stanza")
    }

    /// The `archive_command` before the cutover of a move. It discards all WAL but that of a running backup.
    #[must_use]
    pub fn archive_command_of_move(&self) -> String {
        let [stanza, configuration] = [self.move_stanza(), self.move_configuration()]
            .map(|it| quoted(&text(&it)).replace('%', "%%"));
        format!(
            r#"! {{ read -r stanza <{stanza}; }} 2>/dev/null || {PROGRAM} --config={configuration} --stanza="$stanza" --no-archive-async archive-push "%p""#
        )
    }

    /// The directory that holds the certificates and the key while a replica makes a backup.
    #[must_use]
    pub fn tls_identity(&self) -> PathBuf {
        self.0.join("tls")
    }

    /// The configuration file for the source cluster, from whose backups this cluster is created.
    #[must_use]
    pub fn source(&self) -> PathBuf {
        self.0.join("source.conf")
    }
}

#[must_use]
pub fn configuration(backup: &Backup, data_dir: &Path) -> String {
    let more = ["compress-type=zst", "start-fast=y"];
    file(&backup.repository, &backup.stanza, data_dir, &more)
}

/// The configuration file for a restore from another cluster's backups.
#[must_use]
pub(crate) fn source_configuration(restore: &Restore, data_dir: &Path) -> String {
    file(&restore.from, &restore.stanza, data_dir, &[])
}

fn file(from: &Repository, stanza: &Stanza, data_dir: &Path, more: &[&str]) -> String {
    let work_dir = WorkDirectory::of(data_dir);
    let mut lines = vec!["[global]".to_owned()];
    let mut set = |name: &str, value: &str| lines.push(format!("{name}={value}"));
    repository(from, &mut set);
    set("lock-path", &text(&work_dir.dir().join("lock")));
    set("spool-path", &text(&work_dir.dir().join("spool")));
    // pgBackRest's messages go to the log of the process that runs it.
    set("log-level-file", "off");
    // From 2.51 on, pgBackRest writes nothing to standard error by default, but that is the only record of a failure.
    set("log-level-console", "off");
    set("log-level-stderr", "warn");
    lines.extend(more.iter().map(|line| (*line).to_owned()));
    lines.push(format!("\n[{}]", stanza.as_str()));
    lines.push(format!("pg1-path={}\n", data_dir.display()));
    lines.join("\n")
}

fn repository(repository: &Repository, set: &mut impl FnMut(&str, &str)) {
    match &repository.place {
        Location::Directory(path) => {
            set("repo1-type", "posix");
            set("repo1-path", &text(path));
        }
        Location::S3 {
            bucket,
            path,
            region,
            endpoint,
            keys,
        } => {
            set("repo1-type", "s3");
            set("repo1-s3-bucket", bucket);
            set("repo1-path", path);
            set("repo1-s3-region", region);
            match endpoint {
                // Only large providers have a host name for each bucket.
                Some(endpoint) => {
                    set("repo1-s3-endpoint", endpoint);
                    set("repo1-s3-uri-style", "path");
                }
                None => set("repo1-s3-endpoint", &format!("s3.{region}.amazonaws.com")),
            }
            match keys {
                Some((access, secret)) => {
                    set("repo1-s3-key", access);
                    set("repo1-s3-key-secret", secret.expose());
                }
                None => set("repo1-s3-key-type", "auto"),
            }
        }
        Location::Azure {
            container,
            path,
            account,
            key,
        } => {
            set("repo1-type", "azure");
            set("repo1-azure-container", container);
            set("repo1-path", path);
            set("repo1-azure-account", account);
            match key {
                Some(key) => set("repo1-azure-key", key.expose()),
                None => set("repo1-azure-key-type", "auto"),
            }
        }
        Location::Gcs {
            bucket,
            path,
            key_file,
        } => {
            set("repo1-type", "gcs");
            set("repo1-gcs-bucket", bucket);
            set("repo1-path", path);
            match key_file {
                Some(file) => set("repo1-gcs-key", &text(file)),
                None => set("repo1-gcs-key-type", "auto"),
            }
        }
    }
    if let Some(passphrase) = &repository.passphrase {
        set("repo1-cipher-type", "aes-256-cbc");
        set("repo1-cipher-pass", passphrase.expose());
    }
    if let Some(cafile) = &repository.cafile {
        set("repo1-storage-ca-file", &text(cafile));
    }
}

fn text(path: &Path) -> String {
    path.display().to_string()
}

/// The name of the program, which `PATH` resolves.
pub const PROGRAM: &str = "pgbackrest";

/// The prefix of a standby's `restore_command`. After this timeout, the standby gives up on the archived file and asks its leader instead.
const ARCHIVE_GET_TIMEOUT_PREFIX: &str = "timeout --kill-after=2 30";

/// The configuration file and the stanza, which begin every pgBackRest command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Address {
    configuration: PathBuf,
    stanza: String,
}

impl Address {
    /// The address of this cluster's own backups.
    #[must_use]
    pub fn of(backup: &Backup, data_dir: &Path) -> Address {
        Address {
            configuration: match backup.is_of_move {
                true => WorkDirectory::of(data_dir).move_configuration(),
                false => WorkDirectory::of(data_dir).configuration(),
            },
            stanza: backup.stanza.as_str().to_owned(),
        }
    }

    /// The address of the source cluster's backups, from which this cluster is created.
    #[must_use]
    pub fn of_source(restore: &Restore, data_dir: &Path) -> Address {
        Address {
            configuration: WorkDirectory::of(data_dir).source(),
            stanza: restore.stanza.as_str().to_owned(),
        }
    }

    #[must_use]
    pub fn with_configuration(&self, path: impl Into<PathBuf>) -> Address {
        Address {
            configuration: path.into(),
            stanza: self.stanza.clone(),
        }
    }

    #[must_use]
    pub(crate) fn with_stanza(&self, stanza: &str) -> Address {
        Address {
            configuration: self.configuration.clone(),
            stanza: stanza.to_owned(),
        }
    }

    #[must_use]
    pub fn configuration(&self) -> &Path {
        &self.configuration
    }

    /// The cluster's name in the repository.
    #[must_use]
    pub fn stanza(&self) -> &str {
        &self.stanza
    }

    #[must_use]
    pub fn words(&self) -> [String; 2] {
        [
            format!("--config={}", self.configuration.display()),
            format!("--stanza={}", self.stanza()),
        ]
    }

    /// PostgreSQL's `archive_command`.
    #[must_use]
    pub fn archive_command(&self) -> String {
        self.archiving("archive-push")
    }

    /// The `restore_command` of a recovery, for which the archive is the only source of WAL.
    #[must_use]
    pub fn restore_command(&self) -> String {
        recovering(&format!("{} archive-get", self.in_postgresql()))
    }

    /// The `restore_command` for a server that runs on another directory than the member's data directory. pgBackRest must be given that path.
    #[must_use]
    pub(crate) fn restore_command_at(&self, data_dir: &Path) -> String {
        let place = quoted(&format!("--pg1-path={}", text(data_dir))).replace('%', "%%");
        recovering(&format!("{} {place} archive-get", self.in_postgresql()))
    }

    /// The `archive_command` for a server that runs on another directory than the member's data directory.
    #[must_use]
    pub(crate) fn archive_command_at(&self, data_dir: &Path) -> String {
        let place = quoted(&format!("--pg1-path={}", text(data_dir))).replace('%', "%%");
        self.archiving(&format!("{place} archive-push"))
    }

    /// The `restore_command` of a standby cluster that follows only the archive. PostgreSQL retries it after every failure.
    #[must_use]
    pub fn restore_command_of_follower(&self) -> String {
        format!("{} archive-get %f \"%p\" || exit 1", self.in_postgresql())
    }

    /// The `restore_command` of standbys.
    #[must_use]
    pub fn restore_command_of_standby(&self) -> String {
        // Every failure must become exit status 1. A signal, or a status that looks like one, would make the server exit.
        format!(
            r#"if {{ read -r _ barred <{}; }} 2>/dev/null && (LC_ALL=C; [ "$barred" ">" %f ]); then exit 1; fi; {ARCHIVE_GET_TIMEOUT_PREFIX} {}"#,
            self.beside(gate::STANDBY),
            self.restore_command_of_follower()
        )
    }

    /// The member's work directory.
    #[must_use]
    pub fn directory(&self) -> &Path {
        self.configuration.parent().unwrap_or(&self.configuration)
    }

    /// A file of the work directory, as a word of one of PostgreSQL's commands.
    fn beside(&self, name: &str) -> String {
        quoted(&text(&self.directory().join(name))).replace('%', "%%")
    }

    fn archiving(&self, push: &str) -> String {
        format!(
            r#"/bin/sh {} %f "%p" {} {push}"#,
            self.beside(gate::SCRIPT.0),
            self.in_postgresql()
        )
    }

    fn in_postgresql(&self) -> String {
        let [configuration, stanza] = self.words();
        let configuration = quoted(&configuration).replace('%', "%%");
        format!("{PROGRAM} {configuration} {stanza}")
    }

    /// The command that restores this backup into the data directory. The recovery must be configured separately.
    #[must_use]
    pub fn restore(&self, backup: &BackupInfo, data_dir: &Path) -> String {
        let [configuration, stanza] = self.words();
        let configuration = quoted(&configuration);
        let set = quoted(&format!("--set={}", backup.label));
        let set = format!("--repo={} {set}", backup.repository);
        // pgBackRest requires the directory to exist.
        let place = quoted(&text(data_dir));
        let script = format!(
            "mkdir -p -m 700 {place} && exec {PROGRAM} {configuration} {stanza} {set} {CURRENT_TIMELINE_OPTION} restore"
        );
        format!("/bin/sh -c {}", quoted(&script))
    }
}

/// From 2.55 on, pgBackRest refuses a backup that is not in the history of the latest timeline, such as one that an earlier restore has
/// left behind. This option turns the check off. It also makes pgBackRest write recovery settings, which the agent replaces with its own.
pub(crate) const CURRENT_TIMELINE_OPTION: &str = "--target-timeline=current";

/// Builds a recovery's `restore_command` from the command `get`.
///
/// PostgreSQL treats a failed command as the end of the archive, unless the status is above 125, which aborts the recovery. pgBackRest exits with 1
/// if the file does not exist. Any other failure means that the file cannot be fetched, and becomes status 200. The last segment of an old timeline
/// may exist only as `.partial`, so that name is tried too. With status 82, the background process of the asynchronous mode has not answered.
fn recovering(get: &str) -> String {
    format!(
        r#"{get} %f "%p"; s=$?; [ $s != 82 ] || {{ {get} %f "%p" --no-archive-async; s=$?; }}; case $s-%f in 1-*.*) ;; 1-*) {get} %f.partial "%p"; s=$?;; esac; [ $s -le 1 ] || exit 200; exit $s"#
    )
}

/// Whether this is the command line of a standby's `restore_command`, which is waiting for a file from the archive.
#[must_use]
pub fn is_fetch(command_line: &str) -> bool {
    let mut words = command_line.split('\0');
    ARCHIVE_GET_TIMEOUT_PREFIX
        .split(' ')
        .all(|word| words.next() == Some(word))
        && words.next() == Some(PROGRAM)
}

/// Quotes `word` as a single shell word, if necessary.
fn quoted(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-._+/=".contains(c);
    if word.chars().all(is_plain) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use howdah_config::{Config, FakeEnvironment};
    use howdah_core::types::WallTime;

    use super::*;

    fn backup(more: &[(&str, &str)]) -> Backup {
        let mut variables = vec![("PATRONI_SCOPE", "demo")];
        variables.extend(more);
        let loaded = Config::load(None, &FakeEnvironment::new(&variables));
        loaded.unwrap().config.backup.unwrap()
    }

    #[test]
    fn a_directory_takes_one_line() {
        let backup = backup(&[("PATRONI_BACKUP_REPOSITORY", "/backups")]);
        let text = configuration(&backup, Path::new("/pg/data"));
        assert_eq!(
            text,
            "[global]\nrepo1-type=posix\nrepo1-path=/backups\nlock-path=/pg/data.pgbackrest/lock\n\
             spool-path=/pg/data.pgbackrest/spool\nlog-level-file=off\nlog-level-console=off\nlog-level-stderr=warn\ncompress-type=zst\nstart-fast=y\n\n\
             [demo]\npg1-path=/pg/data\n"
        );
    }

    #[test]
    fn every_kind_of_repository_is_told_with_its_keys() {
        for (variables, lines) in [
            (
                &[
                    ("REPOSITORY", "s3://shop/pg"),
                    ("S3_ENDPOINT", "minio:9000"),
                    ("S3_ACCESS_KEY", "me"),
                    ("S3_SECRET_KEY", "secret"),
                    ("PASSPHRASE", "words"),
                    ("CAFILE", "/ca.pem"),
                ][..],
                "repo1-type=s3 repo1-s3-bucket=shop repo1-path=/pg repo1-s3-region=us-east-1 repo1-s3-endpoint=minio:9000 \
                 repo1-s3-uri-style=path repo1-s3-key=me repo1-s3-key-secret=secret repo1-cipher-type=aes-256-cbc \
                 repo1-cipher-pass=words repo1-storage-ca-file=/ca.pem",
            ),
            (
                &[("REPOSITORY", "s3://shop"), ("S3_REGION", "eu-north-1")],
                "repo1-path=/ repo1-s3-endpoint=s3.eu-north-1.amazonaws.com repo1-s3-key-type=auto",
            ),
            (
                &[
                    ("REPOSITORY", "azure://box/a/b"),
                    ("AZURE_ACCOUNT", "shop"),
                    ("AZURE_KEY", "k"),
                ],
                "repo1-type=azure repo1-azure-container=box repo1-path=/a/b repo1-azure-account=shop repo1-azure-key=k",
            ),
            (
                &[("REPOSITORY", "gs://shop/"), ("GCS_KEY_PATH", "/key.json")],
                "repo1-type=gcs repo1-gcs-bucket=shop repo1-path=/ repo1-gcs-key=/key.json",
            ),
        ] {
            let variables: Vec<(String, &str)> = variables
                .iter()
                .map(|(name, value)| (format!("PATRONI_BACKUP_{name}"), *value))
                .collect();
            let variables: Vec<(&str, &str)> = variables
                .iter()
                .map(|(name, value)| (name.as_str(), *value))
                .collect();
            let text = configuration(&backup(&variables), Path::new("/pg/data"));
            for line in lines.split_whitespace() {
                assert!(text.lines().any(|given| given == line), "{line} in {text}");
            }
        }
    }

    #[test]
    fn a_restore_survives_any_path_as_well() {
        let backup = backup(&[("PATRONI_BACKUP_REPOSITORY", "/backups")]);
        let data_dir = Path::new("/my pg/x's");
        let made = BackupInfo {
            repository: 2,
            ..BackupInfo::full("20260301-010000F", WallTime(0))
        };
        let command = Address::of(&backup, data_dir).restore(&made, data_dir);
        let words = howdah_config::words::shell_split(&command).unwrap();
        assert_eq!(words[..2], ["/bin/sh", "-c"]);
        let inner = howdah_config::words::shell_split(&words[2]).unwrap();
        assert_eq!(
            inner,
            [
                "mkdir",
                "-p",
                "-m",
                "700",
                "/my pg/x's",
                "&&",
                "exec",
                "pgbackrest",
                "--config=/my pg/x's.pgbackrest/pgbackrest.conf",
                "--stanza=demo",
                "--repo=2",
                "--set=20260301-010000F",
                "--target-timeline=current",
                "restore"
            ]
        );
    }

    #[test]
    fn a_recovery_goes_on_to_the_end_or_fails() {
        let dir = tempfile::tempdir().unwrap();
        let command = recovering("./get").replace("%f", "000000010000000000000007");
        let run = |script: &str| {
            let get = dir.path().join("get");
            std::fs::write(&get, format!("#!/bin/sh\n{script}\n")).unwrap();
            std::fs::set_permissions(&get, std::fs::Permissions::from_mode(0o755)).unwrap();
            let mut shell = std::process::Command::new("/bin/sh");
            let ended = shell
                .args(["-c", &command])
                .current_dir(dir.path())
                .status();
            ended.unwrap().code()
        };
        assert_eq!(run("exit 0"), Some(0));
        assert_eq!(run("exit 1"), Some(1), "there is none");
        assert_eq!(run("exit 103"), Some(200), "it is damaged");
        assert_eq!(run("kill -9 $$"), Some(200));
        assert_eq!(run("exit 82"), Some(200));
        assert_eq!(run("[ \"$3\" = --no-archive-async ] || exit 82"), Some(0));
        assert_eq!(run("case $1 in *.partial) exit 0;; esac; exit 1"), Some(0));
    }

    #[test]
    fn commands_survive_any_path() {
        let backup = backup(&[("PATRONI_BACKUP_REPOSITORY", "/backups")]);
        assert_eq!(
            Address::of(&backup, Path::new("/pg/data")).archive_command(),
            r#"/bin/sh /pg/data.pgbackrest/gate.sh %f "%p" pgbackrest --config=/pg/data.pgbackrest/pgbackrest.conf --stanza=demo archive-push"#
        );
        assert_eq!(
            Address::of(&backup, Path::new("/my pg/50% 'x'")).restore_command_of_standby(),
            r#"if { read -r _ barred <'/my pg/50%% '\''x'\''.pgbackrest/standby.gate'; } 2>/dev/null && (LC_ALL=C; [ "$barred" ">" %f ]); then exit 1; fi; timeout --kill-after=2 30 pgbackrest '--config=/my pg/50%% '\''x'\''.pgbackrest/pgbackrest.conf' --stanza=demo archive-get %f "%p" || exit 1"#
        );
        assert!(is_fetch(
            "timeout\0--kill-after=2\x0030\0pgbackrest\0--config=x\0archive-get"
        ));
        assert!(!is_fetch("pgbackrest\0--config=x\0archive-get"));
    }
}
