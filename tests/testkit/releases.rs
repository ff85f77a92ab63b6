//! The last release's program and chart, and the data that releases have stored.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::containers::docker::{Lab, docker, docker_output, image};

/// The path of an archive in `tests/released`.
pub fn stored(archive: &str) -> String {
    format!("{}/tests/released/{archive}", crate::repository().display())
}

/// The directory with the last release's `howdah` and `chart`. The first call in a checkout builds them.
fn last_release(arguments: &[&str]) -> PathBuf {
    let mut script = Command::new(crate::repository().join("tests/last-release.sh"));
    let output = script
        .args(arguments)
        .stderr(Stdio::inherit())
        .output()
        .unwrap();
    assert!(output.status.success(), "the last release is not built");
    String::from_utf8(output.stdout).unwrap().trim().into()
}

pub fn last_program() -> PathBuf {
    last_release(&[]).join("howdah")
}

pub fn last_chart() -> PathBuf {
    last_release(&[]).join("chart")
}

/// The image under test, with the last release's program in it. Dropping this removes the image.
pub struct LastImage(pub String);

impl LastImage {
    pub fn build(lab: &Lab) -> LastImage {
        LastImage::with(lab, &last_program())
    }

    /// Like [`LastImage::build`], with an optimised program.
    pub fn optimised(lab: &Lab) -> LastImage {
        LastImage::with(lab, &last_release(&["release"]).join("howdah"))
    }

    fn with(lab: &Lab, program: &Path) -> LastImage {
        let name = format!("{}-last-release:latest", lab.network());
        let context = tempfile::tempdir().unwrap();
        // The installed script blocks the signals to stop, and only this release's program unblocks them.
        let script = crate::repository().join("docker/docker-entrypoint.sh");
        for (from, to) in [(program, "howdah"), (&script, "docker-entrypoint.sh")] {
            std::fs::copy(from, context.path().join(to)).unwrap();
        }
        // With a read-only root file system, the last release needs the link that its own image has.
        let recipe = format!(
            "FROM {}\nUSER 0\nCOPY howdah docker-entrypoint.sh /usr/local/bin/\n\
             RUN rm -r /var/run/postgresql && ln -s /dev/shm/postgresql /var/run/postgresql\nUSER 999:999\n",
            image()
        );
        std::fs::write(context.path().join("Dockerfile"), recipe).unwrap();
        let context = context.path().to_str().unwrap();
        docker(&[
            "build",
            "--quiet",
            "--force-rm",
            "--label",
            lab.label(),
            "-t",
            &name,
            context,
        ]);
        LastImage(name)
    }
}

impl Drop for LastImage {
    fn drop(&mut self) {
        docker_output(&["rmi", "-f", &self.0]);
    }
}
