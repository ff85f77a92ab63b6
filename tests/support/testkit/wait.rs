//! Waits for a condition. Tests use this instead of sleeping.

use std::time::Duration;

use crate::clock;

/// Polls until `probe` returns a value. Panics after `limit`.
#[track_caller]
pub fn wait_for<T>(what: &str, limit: Duration, mut probe: impl FnMut() -> Option<T>) -> T {
    const MILLISECOND: Duration = Duration::from_millis(1);
    let end = clock::now() + limit;
    loop {
        let asked = clock::now();
        if let Some(found) = probe() {
            return found;
        }
        let now = clock::now();
        assert!(now < end, "not within {limit:?}: {what}");
        // Poll an expensive condition less often, to leave processor time for the members.
        let took = now.since(asked);
        let longest = (took * 2).clamp(250 * MILLISECOND, 500 * MILLISECOND);
        std::thread::sleep((took * 9).clamp(25 * MILLISECOND, longest));
    }
}

#[track_caller]
pub fn wait_until(what: &str, limit: Duration, mut condition: impl FnMut() -> bool) {
    wait_for(what, limit, || condition().then_some(()));
}
