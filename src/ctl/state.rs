//! The sentence with which `list` and `explain` end: who is missing, and what that means for writes. The members find that out.

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use howdah_core::cluster::Cluster;
use howdah_peers::Client;
use howdah_view::overview::state::{Severity, State};
use howdah_view::overview::{Condition, Overview};
use hyper::Method;

use super::Target;
use super::calls::leader_first;

/// A member waits for the others before it answers.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// Each member that is asked polls the whole cluster.
const MAX_MEMBERS_ASKED: usize = 3;

impl Target {
    /// Asks the members in the store. A cluster of Patroni's is shown as Patroni shows it.
    pub(super) async fn state_of(&self, cluster: &Cluster) -> Option<State> {
        let ours = leader_first(cluster).filter(|it| it.instance.is_some());
        let urls = ours.filter_map(|it| it.api_url.clone());
        self.state_at(&Vec::from_iter(urls.take(MAX_MEMBERS_ASKED)))
            .await
    }

    /// Takes the first answer that has a leader. A member that is cut off sees none, so otherwise the one that reaches the most counts.
    pub(super) async fn state_at(&self, urls: &[String]) -> Option<State> {
        let client = Client::new(&self.rest).ok().filter(|_| !urls.is_empty())?;
        let ask = async |url| {
            let call = client.call(Method::GET, url, "overview", None, REQUEST_TIMEOUT);
            let overview = serde_json::from_str::<Overview>(&call.await.ok()?.body).ok();
            overview.filter(|it| it.scope == self.name)
        };
        let mut answers = FuturesUnordered::from_iter(urls.iter().map(String::as_str).map(ask));
        let mut stopped = Vec::new();
        while let Some(answer) = answers.next().await {
            let Some(Overview { state, members, .. }) = answer else {
                continue;
            };
            let reached = members.iter().filter(|it| it.condition != Condition::Down);
            match state {
                Some(state) if state.severity == Severity::Stopped => {
                    stopped.push((reached.count(), state));
                }
                other => return other,
            }
        }
        let best = stopped.into_iter().max_by_key(|(reached, _)| *reached);
        best.map(|(_, state)| state)
    }
}
