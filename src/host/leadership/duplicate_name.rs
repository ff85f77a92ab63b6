//! Takes over what the previous process with this member's name had published.

use howdah_core::cluster::Member;
use howdah_view::restart::ScheduledRestart;

/// Returns the scheduled restart in a member document. It outlives the agent that accepted it (spec/ha.md §24).
pub(in crate::host) fn published_restart(member: &Member) -> Option<ScheduledRestart> {
    let document = member.scheduled_restart.clone()?;
    let restart = ScheduledRestart::read(document.clone());
    if restart.is_none() {
        tracing::warn!(
            ?document,
            "a scheduled restart that was published cannot be understood and is dropped"
        );
    }
    restart
}
