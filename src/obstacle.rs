//! What keeps a node from starting and may go away by itself: a port that another process still has, a volume that is not writable
//! yet. The node says so once and tries again, so that nobody has to start it anew.

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use rustix::fs::Access;

use crate::causes;

/// The pause between two attempts.
const PAUSE: Duration = Duration::from_secs(1);

/// Makes attempts until one succeeds, or fails for good. Each new cause is a line in the log.
///
/// # Errors
/// What no waiting helps against.
pub async fn outlast<T, F>(mut attempt: impl FnMut() -> F) -> anyhow::Result<T>
where
    F: Future<Output = anyhow::Result<T>>,
{
    let mut said = None;
    loop {
        let error = match attempt().await {
            Err(error) if may_pass(&error) => causes::line(&error),
            outcome => return outcome,
        };
        if said.as_ref() != Some(&error) {
            tracing::error!("cannot start yet, trying again each second: {error}");
            said = Some(error);
        }
        tokio::time::sleep(PAUSE).await;
    }
}

fn may_pass(error: &anyhow::Error) -> bool {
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
                // Another process has it locked.
                | ErrorKind::WouldBlock
        )
    })
}

/// Whether this process could write in a directory, or make it.
///
/// # Errors
/// What to do about this directory; never about another one, which may be the whole system's.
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

/// `place`: the nearest directory that exists; `owner`: whose it is.
fn remedy(dir: &Path, place: &Path, owner: u32, me: u32, why: ErrorKind) -> String {
    let (shown, nearest) = (dir.display(), place.display());
    if why != ErrorKind::PermissionDenied {
        return format!("{nearest} must be writable");
    }
    let or =
        "or start the container with --user 0, which does that and goes on as an ordinary user";
    if place == dir {
        format!(
            "it belongs to user {owner}, and this is user {me}: give it to this user (chown {me} {shown}), {or}"
        )
    } else {
        format!(
            "it does not exist, and this is user {me}, who may not make it in {nearest}, which belongs to user {owner}: make it \
             and give it to this user (mkdir -p {shown} && chown {me} {shown}), {or}"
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
        let outcome = outlast(|| {
            left -= 1;
            ready(match left {
                0 => Ok("done"),
                _ => Err(std::io::Error::from(ErrorKind::AddrInUse)).context("listen on port 1"),
            })
        });
        assert_eq!(outcome.await.unwrap(), "done");
        let outcome = outlast(|| ready(anyhow::Result::<()>::Err(anyhow::anyhow!("nonsense"))));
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
        // Also for root.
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
