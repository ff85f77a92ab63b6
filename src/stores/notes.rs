//! The files beside a node's copy of the embedded store that the roll call uses. They are set aside with that copy. All calls block.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use howdah_core::member_state::Notes;
use howdah_core::types::WallTime;

const SERVED_AT: &str = "served-at";
/// Each disputed claim has an empty file, whose name ends with the identity of the store.
const DISPUTED_PREFIX: &str = "disputed-";
const REJOIN_REQUEST: &str = "rejoin";

/// The node's directory.
#[derive(Debug, Clone)]
pub struct NoteFiles(pub(super) PathBuf);

impl NoteFiles {
    /// Reads the notes. What cannot be read is left out.
    #[must_use]
    pub fn read(&self) -> Notes {
        let served_at = fs::read_to_string(self.0.join(SERVED_AT)).unwrap_or_default();
        let entries = fs::read_dir(&self.0).into_iter().flatten().flatten();
        Notes {
            served_at: served_at.trim().parse().ok().map(WallTime),
            disputed: entries
                .filter_map(|it| {
                    Some(
                        it.file_name()
                            .to_str()?
                            .strip_prefix(DISPUTED_PREFIX)?
                            .to_owned(),
                    )
                })
                .collect(),
        }
    }

    /// Overwrites the time in place, so that a power cut leaves the old one or the new one, and a full disk takes it too.
    pub fn note_serving(&self, at: WallTime) -> io::Result<()> {
        let mut file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(false)
            .open(self.0.join(SERVED_AT))?;
        file.write_all(format!("{:20}\n", at.0).as_bytes())?;
        file.sync_data()
    }

    /// # Errors
    /// The directory cannot be written.
    pub fn note_disputed(&self, identity: &str) -> io::Result<()> {
        // The identity has come from another host, and becomes part of a path.
        if !identity.bytes().all(|it| it.is_ascii_alphanumeric()) {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        File::create(self.0.join(format!("{DISPUTED_PREFIX}{identity}")))?;
        File::open(&self.0)?.sync_all()
    }

    /// Durably leaves a request that the member can read, even if root makes it. The directory keeps other users out.
    pub(super) fn request(&self, name: &str, text: &str) -> io::Result<()> {
        let draft = self.0.join(format!("{name}.new"));
        // Creating the file anew follows no link.
        let _ = fs::remove_file(&draft);
        let mut file = File::create_new(&draft)?;
        file.set_permissions(fs::Permissions::from_mode(0o644))?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        howdah_support::durable::rename(&draft, &self.0.join(name))
    }

    /// Asks a waiting member to give up the store with this identity.
    pub fn request_rejoin(&self, identity: &str) -> io::Result<()> {
        self.request(REJOIN_REQUEST, identity)
    }

    /// # Errors
    /// There is no request, or the directory cannot be written.
    pub fn cancel_rejoin(&self) -> io::Result<()> {
        fs::remove_file(self.0.join(REJOIN_REQUEST))
    }

    #[must_use]
    pub fn is_rejoin_requested(&self, identity: &str) -> bool {
        fs::read_to_string(self.0.join(REJOIN_REQUEST)).is_ok_and(|it| it == identity)
    }
}
