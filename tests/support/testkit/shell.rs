//! Runs scripts on the machine that runs the tests.

use std::process::{Command, Stdio};

/// Returns all output of the script, as the error if it fails.
pub fn shell(script: &str) -> Result<String, String> {
    let mut command = Command::new("sh");
    let output = command
        .args(["-ec", script])
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    if output.status.success() {
        Ok(text)
    } else {
        Err(format!("{script}\n{text}"))
    }
}
