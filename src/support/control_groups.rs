//! Reads this process's control groups, in either version.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{LazyLock, Mutex};
use std::time::Duration;

use howdah_core::types::Moment;

use crate::clock;

/// The file that names this process's groups.
pub const LIST: &str = "/proc/self/cgroup";

/// How long a group counts as throttled after the kernel has last stopped it.
const THROTTLE_MEMORY: Duration = Duration::from_secs(5);

/// The directories in which this controller's files may be, from this process's group upwards. A container sees its group as the root.
#[must_use]
pub fn directories(controller: &str) -> Vec<PathBuf> {
    directories_in(&fs::read_to_string(LIST).unwrap_or_default(), controller)
}

/// Like [`directories`], for this text of [`LIST`].
#[must_use]
pub fn directories_in(groups: &str, controller: &str) -> Vec<PathBuf> {
    let own = groups
        .lines()
        .filter_map(|line| line.split_once(':')?.1.split_once(':'));
    let own =
        own.filter(|(names, _)| names.is_empty() || names.split(',').any(|it| it == controller));
    own.flat_map(|(names, group)| {
        Path::new(group)
            .ancestors()
            .map(move |it| format!("/sys/fs/cgroup/{names}{}", it.display()).into())
    })
    .collect()
}

/// Whether the group has lately used up its processor time. The kernel may then keep any of its processes waiting for seconds, whatever their
/// priority. Call it regularly, because it compares with the last call.
pub fn is_throttled() -> bool {
    static FILE: LazyLock<Option<PathBuf>> = LazyLock::new(|| {
        directories("cpu")
            .into_iter()
            .map(|it| it.join("cpu.stat"))
            .find(|it| throttles(it).is_some())
    });
    static LAST: Mutex<(u64, Option<Moment>)> = Mutex::new((0, None));
    let (count, at) = &mut *howdah_core::mutex::lock(&LAST);
    if FILE
        .as_deref()
        .and_then(throttles)
        .is_some_and(|now| now > std::mem::replace(count, now))
    {
        *at = Some(clock::now());
    }
    at.is_some_and(|at| clock::now().since(at) < THROTTLE_MEMORY)
}

fn throttles(file: &Path) -> Option<u64> {
    fs::read_to_string(file)
        .ok()?
        .lines()
        .find_map(|it| it.strip_prefix("nr_throttled ")?.parse().ok())
}
