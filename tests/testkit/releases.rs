//! The last release's program and chart, and the data that releases have stored.

use std::path::PathBuf;
use std::process::{Command, Stdio};

use crate::containers::docker::{Lab, docker, docker_output, image};

/// The path of an archive in `tests/released`.
pub fn stored(archive: &str) -> String {
    format!("{}/tests/released/{archive}", crate::repository().display())
}

/// The directory with the last release's `howdah` and `chart`. The first call in a checkout builds them.
fn last_release() -> PathBuf {
    let mut script = Command::new(crate::repository().join("tests/last-release.sh"));
    let output = script.stderr(Stdio::inherit()).output().unwrap();
    assert!(output.status.success(), "the last release is not built");
    String::from_utf8(output.stdout).unwrap().trim().into()
}

pub fn last_program() -> PathBuf {
    last_release().join("howdah")
}

pub fn last_chart() -> PathBuf {
    last_release().join("chart")
}

/// The image under test, with the last release's program in it. Dropping this removes the image.
pub struct LastImage(pub String);

impl LastImage {
    pub fn build(lab: &Lab) -> LastImage {
        let name = format!("{}-last-release", lab.network());
        let container = docker(&["create", "--label", lab.label(), &image()]);
        let to = format!("{container}:/usr/local/bin/howdah");
        docker(&["cp", last_program().to_str().unwrap(), &to]);
        docker(&["commit", &container, &name]);
        docker(&["rm", "-v", &container]);
        LastImage(name)
    }
}

impl Drop for LastImage {
    fn drop(&mut self) {
        docker_output(&["rmi", "-f", &self.0]);
    }
}
