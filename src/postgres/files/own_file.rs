//! Writes Howdah's own small files in the data directory.

use std::io;
use std::path::Path;

use super::write::file_mode;

/// Replaces a file in the data directory. Returns `false` if there is no data yet.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn write_into_data(data_dir: &Path, name: &str, text: &str) -> io::Result<bool> {
    if !data_dir.join("PG_VERSION").exists() {
        return Ok(false);
    }
    let mode = file_mode(data_dir);
    let path = data_dir.join(name);
    let draft = path.with_extension("json.new");
    howdah_support::durable::replace(&path, &draft, mode, text.as_bytes()).map(|()| true)
}
