//! Warns before a command stops the last standby that confirms commits, because writes then stop too.

use std::time::Duration;

use howdah_core::cluster::{Cluster, Member};
use howdah_peers::Client;
use howdah_view::overview::{Condition, Overview};
use hyper::Method;

use super::members::names_of;
use super::{Session, Target, View};

/// The leader waits for the other members before it answers.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);

/// How a command stops its members.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stopping {
    InTurn,
    Together,
}

impl Session<'_> {
    pub(super) async fn warn_of_last_standby(
        &mut self,
        (target, view): (&Target, &View),
        stopped: &[Member],
        stopping: Stopping,
    ) {
        let is_stopped = |member: &&Member| stopped.iter().any(|it| it.name == member.name);
        for (_, cluster) in view.groups() {
            let names = &cluster.sync.standbys;
            if !(stopped.iter()).any(|it| names.iter().any(|name| name.matches(&it.name))) {
                continue;
            }
            let standbys = needed_standbys(target, cluster).await.unwrap_or_default();
            let most = match stopping {
                Stopping::InTurn => 1,
                Stopping::Together => usize::MAX,
            };
            if (1..=most).contains(&standbys.len()) && standbys.iter().all(is_stopped) {
                self.screen.complain(&format!(
                    "Warning: writes stop while {} cannot stream, because no other standby confirms commits. \
                     To write with a single copy meanwhile, run: patronictl edit-config -s synchronous_mode_strict=false",
                    names_of(standbys)
                ));
            }
        }
    }
}

/// The standbys that can confirm commits now, if the leader says that commits wait without one.
async fn needed_standbys<'a>(target: &Target, cluster: &'a Cluster) -> Option<Vec<&'a Member>> {
    let leader = cluster.leader_member().filter(|it| it.instance.is_some())?;
    let (client, url) = (Client::new(&target.rest).ok()?, leader.api_url.as_deref()?);
    let call = client.call(Method::GET, url, "overview", None, REQUEST_TIMEOUT);
    let overview = serde_json::from_str::<Overview>(&call.await.ok()?.body).ok()?;
    let follows = |member: &&Member| {
        (overview.members.iter())
            .any(|it| it.name == member.name.as_str() && it.condition == Condition::Follows)
    };
    let may_confirm = |it: &&Member| {
        let upstream = cluster.named_upstream(&it.name, &it.tags);
        !it.tags.never_sync() && upstream.is_none_or(|name| cluster.is_led_by(name))
    };
    let standbys = cluster.members.values().filter(follows).filter(may_confirm);
    overview.needs_standby.then(|| standbys.collect())
}
