//! Waits at start-up for problems that may go away by themselves, such as a port that another process still holds or a volume that is not
//! writable yet. The node logs the problem once and retries, so that it does not have to be restarted.

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use rustix::fs::Access;

use crate::causes;

/// The pause between two attempts.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Retries until an attempt succeeds or fails permanently. Each new cause is logged once.
///
/// # Errors
/// Returns the first error that waiting cannot fix.
pub async fn retry_while_transient<T, F>(mut attempt: impl FnMut() -> F) -> anyhow::Result<T>
where
    F: Future<Output = anyhow::Result<T>>,
{
    let mut last_logged = None;
    loop {
        let error = match attempt().await {
            Err(error) if is_transient(&error) => causes::line(&error),
            outcome => return outcome,
        };
        if last_logged.as_ref() != Some(&error) {
            tracing::error!("cannot start yet, trying again each second: {error}");
            last_logged = Some(error);
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

fn is_transient(error: &anyhow::Error) -> bool {
    let kinds = error.chain().filter_map(|cause| {
        let errno = cause.downcast_ref::<rustix::io::Errno>();
        errno
            .map(|errno| errno.kind())
            .or_else(|| Some(cause.downcast_ref::<std::io::Error>()?.kind()))
    });
    kinds.into_iter().any(|kind| {
        matches!(
            kind,
            ErrorKind::AddrInUse
                | ErrorKind::AddrNotAvailable
                | ErrorKind::PermissionDenied
                | ErrorKind::ReadOnlyFilesystem
                | ErrorKind::StorageFull
                // Another process holds a lock on the file.
                | ErrorKind::WouldBlock
        )
    })
}

/// Checks that this process could write in a directory, or create it.
///
/// # Errors
/// Fails if it could not. The message suggests a change of owner only for this directory, never for an ancestor, which may be a system directory.
pub fn writable(dir: &Path) -> anyhow::Result<()> {
    let Some((place, found)) = dir
        .ancestors()
        .find_map(|place| Some((place, std::fs::metadata(place).ok()?)))
    else {
        return Ok(());
    };
    let Err(errno) = rustix::fs::access(place, Access::WRITE_OK | Access::EXEC_OK) else {
        return Ok(());
    };
    let me = rustix::process::geteuid().as_raw();
    Err(errno).with_context(|| {
        let remedy = remedy(dir, place, found.uid(), me, errno.kind());
        format!("cannot write in {}: {remedy}", dir.display())
    })
}

/// Returns advice for an unwritable `dir`. `place` is its nearest existing ancestor or `dir` itself, and `owner` is the owner of `place`.
fn remedy(dir: &Path, place: &Path, owner: u32, me: u32, why: ErrorKind) -> String {
    let (shown, nearest) = (dir.display(), place.display());
    if why != ErrorKind::PermissionDenied {
        return format!("{nearest} must be writable");
    }
    let or =
        "or start the container with --user 0, which does that and then runs as an ordinary user";
    if place == dir {
        format!(
            "it belongs to user {owner}, and this is user {me}: give it to this user (chown {me} {shown}), {or}"
        )
    } else {
        format!(
            "it does not exist, and this is user {me}, who may not create it in {nearest}, which belongs to user {owner}: create it and give it to this user (mkdir -p {shown} && chown {me} {shown}), {or}"
        )
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    #[tokio::test]
    async fn a_port_in_use_is_outlasted_and_nonsense_is_not() {
        let mut left = 2;
        let outcome = retry_while_transient(|| {
            left -= 1;
            ready(match left {
                0 => Ok("done"),
                _ => Err(std::io::Error::from(ErrorKind::AddrInUse)).context("listen on port 1"),
            })
        });
        assert_eq!(outcome.await.unwrap(), "done");
        let outcome =
            retry_while_transient(|| ready(anyhow::Result::<()>::Err(anyhow::anyhow!("nonsense"))));
        assert_eq!(outcome.await.unwrap_err().to_string(), "nonsense");
    }

    #[test]
    fn nobody_is_told_to_give_away_the_directory_of_others() {
        let denied = ErrorKind::PermissionDenied;
        let missing = remedy(Path::new("/data/patroni"), Path::new("/"), 0, 101, denied);
        assert!(
            missing.contains("(mkdir -p /data/patroni && chown 101 /data/patroni)"),
            "{missing}"
        );
        assert!(
            missing.contains("in /, which belongs to user 0"),
            "{missing}"
        );
        let there = remedy(Path::new("/data"), Path::new("/data"), 0, 101, denied);
        assert!(there.contains("(chown 101 /data)"), "{there}");
    }

    #[test]
    fn a_directory_is_writable_where_its_nearest_ancestor_is() {
        let dir = tempfile::tempdir().unwrap();
        assert!(writable(&dir.path().join("not/there")).is_ok());
        // This path is not writable even for root.
        let error = format!(
            "{:#}",
            writable(Path::new("/proc/sys/nothing")).unwrap_err()
        );
        assert!(
            error.starts_with("cannot write in /proc/sys/nothing: "),
            "{error}"
        );
    }
}
