//! Changes the history file that a restore in place has made.

use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use howdah_support::durable;

/// Replaces the newest timeline history in one step, unless `edit` returns `None`.
pub(crate) fn edit_history(wal: &Path, edit: impl Fn(&str) -> Option<String>) -> io::Result<()> {
    let files = fs::read_dir(wal)?.collect::<Result<Vec<_>, _>>()?;
    let histories = files.iter().map(fs::DirEntry::path);
    let histories = histories.filter(|path| path.extension().is_some_and(|it| it == "history"));
    let Some(newest) = histories.max() else {
        return Ok(());
    };
    if let Some(text) = edit(&fs::read_to_string(&newest)?) {
        let edited = wal.join("history.edited");
        let mode = fs::metadata(&newest)?.permissions().mode();
        durable::replace(&newest, &edited, mode, text.as_bytes())?;
    }
    Ok(())
}
