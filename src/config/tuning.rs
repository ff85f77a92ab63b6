//! PostgreSQL settings that are derived from the purpose of the data and from the available memory.

use std::path::Path;

use howdah_support::control_groups;

use super::env::Environment;

/// The settings for a database that need not survive a crash of the machine. It still recovers from a crash of the server.
pub(super) const THROWAWAY_PARAMETERS: [(&str, &str); 5] = [
    ("fsync", "off"),
    ("synchronous_commit", "off"),
    ("full_page_writes", "off"),
    ("min_wal_size", "32MB"),
    ("max_wal_size", "256MB"),
];

/// A container's view of its own cgroup, in either version.
const CGROUP_ROOTS: &str = "0::/\n1:memory:/\n";
/// The files with a cgroup's memory limit, in either version.
const LIMIT_FILES: [&str; 2] = ["memory.max", "memory.limit_in_bytes"];

/// The megabytes that the server may use: the limit of the container or the systemd unit, or else the machine's memory.
pub(super) fn memory(environment: &dyn Environment) -> Option<u64> {
    let own = environment.read(Path::new(control_groups::LIST));
    let groups = CGROUP_ROOTS.to_owned() + &own.unwrap_or_default();
    let directories = control_groups::directories_in(&groups, "memory");
    let files = (directories.iter()).flat_map(|it| LIMIT_FILES.map(|name| it.join(name)));
    let limits = files.filter_map(|path| {
        let text = environment.read(&path).ok()?;
        text.trim().parse::<u64>().ok()
    });
    let all = environment.read(Path::new("/proc/meminfo")).ok();
    let all = all.and_then(|text| {
        let line = text
            .lines()
            .find_map(|line| line.strip_prefix("MemTotal:"))?;
        let kilobytes: u64 = line.split_whitespace().next()?.parse().ok()?;
        Some(kilobytes << 10)
    });
    // Without a limit, the cgroup v1 file holds a number larger than any machine's memory.
    limits.chain(all).min().map(|bytes| bytes >> 20)
}

/// The settings for a server that has this many megabytes to itself. `shared_buffers` and `effective_cache_size` get the usual quarter and three
/// quarters, and `max_connections` leaves each connection some working memory.
pub(super) fn by_memory(megabytes: u64) -> [(&'static str, String); 3] {
    [
        ("shared_buffers", format!("{}MB", (megabytes / 4).max(16))),
        (
            "effective_cache_size",
            format!("{}MB", (megabytes * 3 / 4).max(16)),
        ),
        (
            "max_connections",
            (megabytes / 10).clamp(25, 500).to_string(),
        ),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::FakeEnvironment;

    #[test]
    fn the_smallest_limit_counts() {
        let mut environment = FakeEnvironment::default();
        assert_eq!(memory(&environment), None);
        let mut memory_with = |path: &str, text: &str| {
            environment.files.insert(path.into(), text.to_owned());
            memory(&environment)
        };
        assert_eq!(
            memory_with("/proc/meminfo", "MemFree: 1 kB\nMemTotal:  8388608 kB\n"),
            Some(8192)
        );
        assert_eq!(
            memory_with("/sys/fs/cgroup/memory.max", "max\n"),
            Some(8192)
        );
        assert_eq!(
            memory_with(
                "/sys/fs/cgroup/memory/memory.limit_in_bytes",
                "9223372036854771712\n"
            ),
            Some(8192)
        );
        assert_eq!(
            memory_with("/sys/fs/cgroup/memory.max", "1073741824\n"),
            Some(1024)
        );
        let unit = "/sys/fs/cgroup/system.slice/howdah.service/memory.max";
        assert_eq!(memory_with(unit, "536870912\n"), Some(1024));
        let own = "0::/system.slice/howdah.service\n";
        assert_eq!(memory_with("/proc/self/cgroup", own), Some(512));
    }

    #[test]
    fn a_server_gets_what_suits_its_memory() {
        let texts = |megabytes| by_memory(megabytes).map(|(_, value)| value);
        assert_eq!(texts(1024), ["256MB", "768MB", "102"]);
        assert_eq!(texts(32), ["16MB", "24MB", "25"]);
        assert_eq!(texts(65536), ["16384MB", "49152MB", "500"]);
    }
}
