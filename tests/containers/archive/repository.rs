//! One backup repository of the cluster: its injected faults, and the backups that it must hold.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::ask::Checked;
use crate::cluster::give;
use crate::history::RepositoryFault;
use crate::template::copy;

/// How many new backups are expected since the last check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum New {
    Exactly(usize),
    /// The repository had a fault in between. A backup that was started may be incomplete, and expired backups may still be there.
    Any,
}

/// A directory with backups and an archive.
#[derive(Debug)]
pub(crate) struct Repository {
    pub(crate) dir: PathBuf,
    known: Vec<String>,
    /// The backup that does not expire.
    exempt: Option<String>,
    fault: Option<RepositoryFault>,
    /// The file that was made unreadable.
    hidden: Option<PathBuf>,
}

impl Repository {
    pub(crate) fn with(dir: PathBuf) -> Repository {
        let known = complete(&dir);
        Repository {
            dir,
            known,
            exempt: None,
            fault: None,
            hidden: None,
        }
    }

    /// The backups that existed at the last check.
    pub(crate) fn known(&self) -> &[String] {
        &self.known
    }

    /// Expects the last backup never to expire, and returns its label.
    pub(crate) fn keep_last(&mut self) -> String {
        self.exempt
            .insert(self.known.last().unwrap().clone())
            .clone()
    }

    pub(crate) fn is_healthy(&self) -> bool {
        self.fault.is_none()
    }

    fn elsewhere(&self) -> PathBuf {
        self.dir.with_extension("elsewhere")
    }

    pub(crate) fn harm(&mut self, harm: RepositoryFault) {
        match harm {
            RepositoryFault::Away => fs::rename(&self.dir, self.elsewhere()).unwrap(),
            RepositoryFault::ReadOnly => chmod("a-w", &self.dir),
            // The write uses up the free space and then fails.
            RepositoryFault::Full => drop(fs::write(self.dir.join("ballast"), vec![0; 64 << 20])),
            // `Site::take` injects this fault by delaying every pgBackRest call, for any repository.
            RepositoryFault::Slow => {}
            RepositoryFault::Unreadable(choice) => {
                let mut files = Vec::new();
                collect(&self.dir, &mut files);
                files.sort();
                let count = u64::try_from(files.len()).unwrap();
                let file = files.swap_remove(usize::try_from(choice % count).unwrap());
                chmod("a-r", &file);
                self.hidden = Some(file);
            }
        }
        self.fault = Some(harm);
    }

    pub(crate) fn mend(&mut self) {
        match self.fault.take() {
            None | Some(RepositoryFault::Slow) => {}
            Some(RepositoryFault::Away) => self.bring_back(),
            Some(RepositoryFault::ReadOnly) => chmod("u+w", &self.dir),
            Some(RepositoryFault::Full) => fs::remove_file(self.dir.join("ballast")).unwrap(),
            Some(RepositoryFault::Unreadable(_)) => {
                // The file may have expired in the meantime.
                let hidden = self.hidden.take().filter(|file| file.exists());
                hidden.iter().for_each(|file| chmod("u+r", file));
            }
        }
    }

    fn bring_back(&self) {
        // A process that was about to write when the directory was moved may have recreated it.
        if self.dir.exists() {
            let is_new = self.dir.join("archive/demo/archive.info").exists();
            assert!(
                !is_new,
                "the cluster has begun anew where its repository was away"
            );
            copy(&self.dir, &self.elsewhere());
            fs::remove_dir_all(&self.dir).unwrap();
        }
        fs::rename(self.elsewhere(), &self.dir).unwrap();
    }

    /// Whether the archive has these segments, except for those that have expired.
    pub(crate) fn has_segments(&self, segments: &[String]) -> bool {
        let mut files = Vec::new();
        collect(&self.dir.join("archive"), &mut files);
        let names = files
            .iter()
            .filter_map(|path| Some(path.file_name()?.to_str()?.split_once('-')?.0));
        let names: Vec<&str> = names.filter(|name| name.len() == 24).collect();
        segments
            .iter()
            .all(|it| names.contains(&it.as_str()) || names.iter().all(|name| *name > it.as_str()))
    }

    /// How many backups were completed since the last check.
    pub(crate) fn news(&self) -> usize {
        let there = complete(&self.dir);
        there.iter().filter(|it| !self.known.contains(it)).count()
    }

    /// Checks that the repository has the backups that retention keeps, and no unrequested ones. `keep` is the number of full backups to keep.
    pub(crate) fn look(&mut self, keep: Option<usize>, new: New) -> Checked<()> {
        let there = complete(&self.dir);
        let fulls: Vec<&String> = there.iter().filter(|it| it.ends_with('F')).collect();
        let expired = keep.and_then(|keep| fulls.len().checked_sub(keep));
        let first = expired.map_or("", |expired| fulls[expired].as_str());
        let stays = |it: &String| it.as_str() >= first || Some(it) == self.exempt.as_ref();
        let mut kept = self.known.iter().filter(|it| stays(it));
        let lost = kept.find(|it| !there.contains(it));
        let is_as_expected = match new {
            New::Exactly(count) => self.news() == count && there.iter().all(stays),
            New::Any => true,
        };
        let name = self.dir.file_name().unwrap().display();
        if lost.is_some() || !is_as_expected {
            return Err(format!(
                "the backups in {name} are {there:?} after {:?}, with {new:?} of them new and {keep:?} full ones to keep",
                self.known
            ));
        }
        self.known = there;
        Ok(())
    }
}

/// The sorted labels of the complete backups. An aborted backup has no manifest.
fn complete(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir.join("backup/demo")).into_iter().flatten();
    let entries = entries.map(|entry| entry.unwrap());
    // The directory also holds the backup list, the history, and a link to the latest backup.
    let complete = entries.filter(|entry| {
        let is_link = entry.file_type().unwrap().is_symlink();
        !is_link && entry.path().join("backup.manifest").exists()
    });
    let mut names: Vec<String> = complete
        .map(|entry| entry.file_name().into_string().unwrap())
        .collect();
    names.sort();
    names
}

fn collect(dir: &Path, files: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap()) {
        let kind = entry.file_type().unwrap();
        if kind.is_dir() {
            collect(&entry.path(), files);
        } else if kind.is_file() {
            files.push(entry.path());
        }
    }
}

fn chmod(mode: &str, path: &Path) {
    let changing = Command::new("chmod").args(["-R", mode]).arg(path).status();
    assert!(changing.unwrap().success());
}

/// Installs a wrapper in the directory `programs` that runs `script` and then the real `program`.
pub(crate) fn replace(programs: &Path, program: &Path, script: &str) {
    fs::create_dir_all(programs).unwrap();
    give(programs);
    // Write a draft and rename it, because another process may be about to run the wrapper.
    let draft = programs.join("draft");
    let text = format!("#!/bin/sh\n{script}\nexec {} \"$@\"\n", program.display());
    fs::write(&draft, text).unwrap();
    fs::set_permissions(&draft, fs::Permissions::from_mode(0o755)).unwrap();
    fs::rename(draft, programs.join(program.file_name().unwrap())).unwrap();
}
