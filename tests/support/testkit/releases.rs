//! The last release's program and chart, and the data that releases have stored.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::containers::docker::{Lab, docker, docker_output, image};

/// The path of an archive in `tests/support/released`.
pub fn stored(archive: &str) -> String {
    format!(
        "{}/tests/support/released/{archive}",
        crate::repository().display()
    )
}

/// The directory with the last release's `howdah` and `chart`. The first call in a checkout builds them.
fn last_release(arguments: &[&str]) -> PathBuf {
    let mut script =
        Command::new(crate::repository().join("tests/support/install/last-release.sh"));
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
        LastImage::on(lab, &image())
    }

    /// Like [`LastImage::build`], on another image.
    pub fn on(lab: &Lab, base: &str) -> LastImage {
        LastImage::with(lab, base, &last_program())
    }

    /// Like [`LastImage::build`], with an optimised program.
    pub fn optimised(lab: &Lab) -> LastImage {
        LastImage::with(lab, &image(), &last_release(&["release"]).join("howdah"))
    }

    fn with(lab: &Lab, base: &str, program: &Path) -> LastImage {
        let name = format!("{}-last-release:latest", lab.network());
        let context = tempfile::tempdir().unwrap();
        std::fs::copy(program, context.path().join("howdah")).unwrap();
        let recipe = format!("FROM {base}\nCOPY howdah /usr/local/bin/\n");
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
