//! `GET /overview` (not in Patroni): who is up, and what that means for writes. With `?only=self` it has only this member.
//!
//! The members are asked, because the store keeps a dead member's document for a while, then forgets the member, and fails without a majority.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{RawQuery, State};
use axum::http::{Method, Response};
use futures_util::future::join_all;
use howdah_config::HostPort;
use howdah_core::cluster::Cluster;
use howdah_core::mutex::lock;
use howdah_core::types::{Moment, PgState};
use howdah_member::task::MemberView as _;
use howdah_stores::voters::StoreNode;
use howdah_support::clock;
use howdah_view::documents::Status;
use howdah_view::node::NodeView;
use howdah_view::overview::state::Findings;
use howdah_view::overview::{Condition, Figures, Overview, Presence};

use super::{Api, PEER_STATUS_TIMEOUT, health};

/// The shortest time between two surveys, however many callers there are.
const MIN_INTERVAL: Duration = Duration::from_millis(500);
/// The time for listing the voters, which waits first for the store's leader and then for the others.
const VOTERS_TIMEOUT: Duration = Duration::from_secs(3);

/// Asks the members on behalf of all callers, one survey at a time.
#[derive(Default)]
pub(super) struct Surveys {
    turn: tokio::sync::Mutex<()>,
    /// The last result, and when its survey began.
    last: std::sync::Mutex<Option<(Moment, Arc<Overview>)>>,
}

pub(super) async fn get(State(api): State<Arc<Api>>, RawQuery(query): RawQuery) -> Response<Body> {
    if health::Query::parse(query.as_deref()).get("only") != Some("self") {
        return api.json(&*api.overview().await);
    }
    let view = api.view();
    api.json(&Overview {
        scope: view.scope.clone(),
        told_by: view.name.to_string(),
        state: None,
        needs_standby: view.settings.needs_standby,
        members: vec![own_presence(&view)],
    })
}

impl Api {
    async fn overview(&self) -> Arc<Overview> {
        let asked = clock::now();
        let _turn = self.surveys.turn.lock().await;
        let last = lock(&self.surveys.last).clone();
        if let Some((_, overview)) = last.filter(|(began, _)| *began + MIN_INTERVAL >= asked) {
            return overview;
        }
        let began = clock::now();
        let overview = Arc::new(self.survey().await);
        *lock(&self.surveys.last) = Some((began, overview.clone()));
        overview
    }

    async fn survey(&self) -> Overview {
        let view = self.view();
        let cluster = view.current_cluster(clock::now()).map(AsRef::as_ref);
        let known = known_members(&view, cluster);
        let others = known.iter().filter(|(name, _)| *name != view.name.as_str());
        let asking = join_all(others.map(|(name, it)| self.ask_member(&view, name, &it.api_url)));
        let listing = async {
            let listed = tokio::time::timeout(VOTERS_TIMEOUT, self.store.get()?.voters());
            listed.await.ok()?.ok()
        };
        let (answers, nodes) = tokio::join!(asking, listing);
        // A listed host may answer under the name of a member that is known already.
        let all = answers.into_iter().chain([own_presence(&view)]);
        let members = BTreeMap::from_iter(all.map(|it| (it.name.clone(), it)));
        let mut members = Vec::from_iter(members.into_values());
        let voters = Vec::from_iter(nodes.into_iter().flatten().filter(|it| it.votes));
        let forgotten = silent_voters(&voters, &members, &known);
        members.extend(forgotten.into_iter().map(absent));
        members.sort_by(|one, other| one.name.cmp(&other.name));
        let findings = Findings {
            teller: view.name.as_str(),
            members: &members,
            voters: &Vec::from_iter(voters.iter().map(|it| it.answers)),
            knows_members: cluster.is_some() || !known.is_empty(),
            is_listed: !view.listed.is_empty(),
            needs_standby: view.settings.needs_standby,
            is_standby_cluster: view.settings.standby_cluster,
            is_paused: view.settings.pause,
        };
        Overview {
            scope: view.scope.clone(),
            told_by: view.name.to_string(),
            state: findings.state(),
            needs_standby: findings.needs_standby,
            members,
        }
    }

    async fn ask_member(&self, view: &NodeView, name: &str, api_url: &str) -> Presence {
        let path = "overview?only=self";
        let call = (self.client).call(Method::GET, api_url, path, None, PEER_STATUS_TIMEOUT);
        let Ok(answer) = call.await else {
            return absent(name);
        };
        if let Ok(mut overview) = serde_json::from_str::<Overview>(&answer.body) {
            let own = overview
                .members
                .pop()
                .filter(|_| overview.scope == view.scope);
            return own.unwrap_or_else(|| absent(name));
        }
        // Patroni answers an unknown path with its status.
        let status: Status = serde_json::from_str(&answer.body).unwrap_or_default();
        let leads = ["primary", "master", "standby_leader"].map(|it| status.role == it);
        let condition = match status.state.as_deref() {
            _ if status
                .patroni
                .scope
                .as_str()
                .is_some_and(|it| it != view.scope) =>
            {
                Condition::Down
            }
            Some("running") if leads.contains(&true) => Condition::Leads,
            Some("running") if status.replication_state.is_some() => Condition::Follows,
            _ => Condition::NotReady,
        };
        Presence {
            condition,
            ..absent(name)
        }
    }
}

/// Where a member is.
struct Place {
    host: Option<String>,
    api_url: String,
}

/// The members in the store, or those that it had last, and the listed ones that are not among them.
fn known_members(view: &NodeView, cluster: Option<&Cluster>) -> BTreeMap<String, Place> {
    let stored = cluster.iter().flat_map(|it| it.members.values());
    let stored = stored.filter_map(|it| Some((&it.name, it.api_url.as_ref()?)));
    let remembered = view.failsafe_topology.iter().filter(|_| cluster.is_none());
    let place = |api_url: &String| Place {
        host: howdah_peers::address_of(api_url).map(|(host, _)| host),
        api_url: api_url.clone(),
    };
    let all = stored.chain(remembered.flat_map(|it| it.iter()));
    let mut known = BTreeMap::from_iter(all.map(|(name, url)| (name.to_string(), place(url))));
    for listed in view.listed.iter() {
        if known
            .values()
            .all(|it| it.host.as_ref() != Some(&listed.host))
        {
            (known.entry(listed.name.clone())).or_insert_with(|| place(&listed.api_url));
        }
    }
    known
}

/// The addresses of the silent voters that belong to no member which is known to be down. The store forgets a dead member, and outside the production
/// mode only its vote tells of it.
fn silent_voters<'a>(
    voters: &'a [StoreNode],
    members: &[Presence],
    known: &BTreeMap<String, Place>,
) -> Vec<&'a str> {
    let down = members.iter().filter(|it| it.condition == Condition::Down);
    let mut hosts = Vec::from_iter(down.filter_map(|it| known.get(&it.name)?.host.clone()));
    let mut is_named = |voter: &StoreNode| {
        let address = voter.address.parse::<HostPort>();
        let at = (hosts.iter()).position(|host| address.as_ref().is_ok_and(|it| it.host == *host));
        at.map(|at| hosts.remove(at)).is_some()
    };
    let unnamed = voters.iter().filter(|it| !it.answers && !is_named(it));
    unnamed.map(|it| it.address.as_str()).collect()
}

fn absent(name: &str) -> Presence {
    Presence {
        name: name.to_owned(),
        condition: Condition::Down,
        figures: None,
    }
}

fn own_presence(view: &NodeView) -> Presence {
    let now = clock::now();
    let serves = view.state == PgState::Running && !view.fails_clients && !view.is_private;
    // In a pause, a primary goes on without the leader key.
    let leads = view.is_leader(now) || (view.settings.pause && view.is_writable());
    let follows = view.is_streaming() || view.tags.nostream;
    let condition = match (serves, leads) {
        (true, true) if view.commits_wait => Condition::CommitsWait,
        (true, true) => Condition::Leads,
        (true, false) if follows => Condition::Follows,
        _ => Condition::NotReady,
    };
    Presence {
        name: view.name.to_string(),
        condition,
        figures: Some(Figures::of(view, now)),
    }
}
