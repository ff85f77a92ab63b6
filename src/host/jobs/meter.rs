//! Reports how far a clone, a rewind or a recovery has come, and the time that is left.

use std::time::Duration;

use howdah_postgres::control;
use howdah_postgres::wal::recovery::Recovery;
use howdah_support::clock;

use super::JobContext;
use crate::host::job::Reporter;

/// The pause between two reports. The first comes after as long, so that a quick job pays nothing for it.
const INTERVAL: Duration = Duration::from_secs(1);

/// Runs `work`, and meanwhile reports the bytes done and their total as `look` returns them. `verb` names the work, as in "copying".
pub(super) async fn metered<T>(
    verb: &str,
    reporter: &Reporter,
    mut look: impl AsyncFnMut() -> Option<(u64, u64)>,
    work: impl Future<Output = T>,
) -> T {
    let reporting = async {
        let mut first = None;
        loop {
            tokio::time::sleep(INTERVAL).await;
            let Some((done, total)) = look().await.filter(|(_, total)| *total > 0) else {
                continue;
            };
            let (since, before) = *first.get_or_insert((clock::now(), done));
            let line = Some(line(
                verb,
                (done, total),
                done.saturating_sub(before),
                clock::now().since(since),
            ));
            reporter.send_if_modified(|report| {
                report.bytes = Some((done, total));
                std::mem::replace(&mut report.text, line) != report.text
            });
        }
    };
    let result = tokio::select! {
        result = work => result,
        never = reporting => never,
    };
    reporter.send_if_modified(|report| report.text.take().is_some());
    result
}

/// The progress line. `gained` bytes were done in `time`.
fn line(verb: &str, (done, total): (u64, u64), gained: u64, time: Duration) -> String {
    let percent = (done * 100 / total).min(100);
    let left =
        (u128::from(total.saturating_sub(done)) * time.as_millis()).checked_div(u128::from(gained));
    let left = match left.map(|millis| millis.div_ceil(1000)) {
        None | Some(0) => String::new(),
        Some(seconds @ ..120) => format!(", about {seconds} s left"),
        Some(seconds) => format!(", about {} min left", seconds.div_ceil(60)),
    };
    format!(
        "{verb}: {} of {} MB, {percent} %{left}",
        done >> 20,
        total >> 20
    )
}

impl JobContext {
    /// Runs work in which the server may recover, and reports the progress of that recovery.
    pub(super) async fn recovering<T>(
        &self,
        reporter: &Reporter,
        work: impl Future<Output = T>,
    ) -> T {
        let (settings, mut recovery) = (self.settings(), None);
        let look = async || {
            if recovery.is_none() {
                recovery = Some(Recovery::ahead(
                    settings,
                    self.version,
                    &control::read(settings).await.ok()?,
                ));
            }
            let recovery = recovery.as_ref()?;
            Some((recovery.replayed(settings)?, recovery.bytes()))
        };
        metered("replaying WAL", reporter, look, work).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_left_follows_from_the_rate_so_far() {
        let line = |done: u64, gained: u64, seconds| {
            line(
                "copying",
                (done << 20, 1000 << 20),
                gained << 20,
                Duration::from_secs(seconds),
            )
        };
        assert_eq!(line(100, 0, 0), "copying: 100 of 1000 MB, 10 %");
        assert_eq!(
            line(400, 300, 10),
            "copying: 400 of 1000 MB, 40 %, about 20 s left"
        );
        assert_eq!(
            line(400, 300, 100),
            "copying: 400 of 1000 MB, 40 %, about 4 min left"
        );
        assert_eq!(line(1100, 300, 10), "copying: 1100 of 1000 MB, 100 %");
    }
}
