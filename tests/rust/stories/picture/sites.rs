//! The lines of a story that concern sites.

use howdah_core::cluster::{Cluster, CrossSite};
use howdah_core::ha::Observation;

use super::name;

/// Parses "sites a=east b=west" and "cross-site remote_only". After the former, the leader has published its site.
pub(crate) fn change(
    obs: &mut Observation,
    cluster: &mut Cluster,
    words: &[&str],
) -> Result<(), String> {
    if let ["cross-site", mode] = words {
        obs.settings.cross_site = match *mode {
            "local_only" => CrossSite::LocalOnly,
            "remote_only" => CrossSite::RemoteOnly,
            "prefer_local" => CrossSite::PreferLocal,
            "prefer_remote" => CrossSite::PreferRemote,
            "balanced" => CrossSite::Balanced,
            _ => return Err("which mode?".to_owned()),
        };
        return Ok(());
    }
    for word in &words[1..] {
        let (who, site) = word.split_once('=').ok_or("who is where?")?;
        let member = cluster.members.get_mut(&name(who)).ok_or("who?")?;
        member.site = Some(site.to_owned());
    }
    obs.settings.site.clone_from(&cluster.members[&obs.me].site);
    cluster.status.current_site = cluster.leader_member().and_then(|it| it.site.clone());
    Ok(())
}
