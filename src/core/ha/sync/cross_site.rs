//! Applies `synchronous_cross_site` to the standbys that may be synchronous (docs/sites.md).
//!
//! This module only says which standbys are wanted. `plan` gets there in safe steps, as after any other change.

use std::collections::BTreeMap;

use crate::cluster::{Cluster, CrossSite};

use super::super::facts::sites::site_of;
use super::super::observation::Synchronous;
use super::super::turn::Turn;
use super::candidates::Candidate;
use super::plan::{Node, Nodes, Style};

/// The mode and this member's site. A member without a site cannot tell local from remote, so sites play no part for it.
fn mode<'a>(turn: &Turn<'a>) -> Option<(CrossSite, &'a str)> {
    let settings = &turn.obs.settings;
    Some((settings.cross_site, settings.site.as_deref()?))
}

/// Whether a standby in `site` is on the side that the mode asks for. One without a site is on neither.
fn is_wanted((mode, home): (CrossSite, &str), site: Option<&str>) -> bool {
    match mode {
        CrossSite::Any | CrossSite::Balanced => true,
        CrossSite::LocalOnly | CrossSite::PreferLocal => site == Some(home),
        CrossSite::RemoteOnly | CrossSite::PreferRemote => site.is_some_and(|site| site != home),
    }
}

/// Whether a standby on the wrong side confirms commits while the wanted side has none. Patroni would go on without any, or wait in the strict mode.
pub(super) fn may_fall_back(turn: &Turn<'_>) -> bool {
    let settings = &turn.obs.settings;
    let is_strict = matches!(
        settings.synchronous,
        Synchronous::Priority { strict: true, .. } | Synchronous::Quorum { strict: true, .. }
    );
    settings.is_production && !is_strict
}

/// Whether one of `nodes` is known to be where no standby may confirm this member's commits.
pub(super) fn excludes_any(turn: &Turn<'_>, cluster: &Cluster, nodes: &Nodes) -> bool {
    let Some(mode @ (CrossSite::LocalOnly | CrossSite::RemoteOnly, _)) = mode(turn) else {
        return false;
    };
    let known = cluster.members.values().filter(|it| it.name != turn.obs.me);
    let mut named = known.filter(|it| nodes.contains(&Node::from(&it.name)));
    !may_fall_back(turn) && named.any(|it| !is_wanted(mode, it.site.as_deref()))
}

/// The candidates that the mode allows, best first. `found` is in order, with the `stalled` ones last. They stay last, so that a preference never
/// makes commits wait while another standby could confirm them.
pub(super) fn arrange(
    turn: &Turn<'_>,
    cluster: &Cluster,
    found: &[Candidate],
    stalled: &Nodes,
    (style, count): (Style, usize),
) -> Vec<Candidate> {
    let mut all = found.to_vec();
    let Some(mode @ (kind, home)) = mode(turn) else {
        return all;
    };
    let site = |candidate: &Candidate| site_of(turn, cluster, &candidate.node.name);
    let is_stalled = |candidate: &Candidate| stalled.contains(&candidate.node);
    match (kind, style) {
        // Any member of a quorum may confirm a commit, so their order balances nothing.
        (CrossSite::Any, _) | (CrossSite::Balanced, Style::Quorum) => {}
        (CrossSite::LocalOnly | CrossSite::RemoteOnly, _) => {
            all.retain(|it| is_wanted(mode, site(it)))
        }
        (CrossSite::PreferLocal | CrossSite::PreferRemote, _) => {
            all.sort_by_key(|it| (is_stalled(it), !is_wanted(mode, site(it))));
            // A quorum lists every candidate, and the nearest would confirm all commits. So the others only make up the number.
            let mut places = 0..;
            all.retain(|it| places.next() < Some(count) || is_wanted(mode, site(it)));
        }
        (CrossSite::Balanced, Style::Priority) => {
            let mut seen: BTreeMap<Option<&str>, usize> = BTreeMap::new();
            let mut rounds = BTreeMap::new();
            for candidate in found {
                let round = seen.entry(site(candidate)).or_default();
                rounds.insert(&candidate.node, *round);
                *round += 1;
            }
            all.sort_by_key(|it| {
                let (site, round) = (site(it), rounds.get(&it.node).copied());
                (
                    is_stalled(it),
                    site.is_none(),
                    round,
                    site == Some(home),
                    site,
                )
            });
        }
    }
    all
}
