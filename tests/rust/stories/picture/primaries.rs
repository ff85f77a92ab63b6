//! Parses the lines about the `primaries` document and the waypoint.

use std::time::Duration;

use howdah_core::cluster::{Addresses, Cluster, Intent, Waypoint};
use howdah_core::ha::observation::{Observation, PrimaryProbe};
use howdah_core::types::{Lsn, Timeline};

use super::{MINE, name, number, system_id};

/// Parses "reserved timeline 3", "reserved failsafe 60", "unleased b", "unleased nobody", "probe refused after shutdown", and
/// "waypoint by a at 2000 lacked", which may end with "synchronous". After `continue-alone` there are "forked", "forked as a copy" and "quiet".
pub(crate) fn change(
    obs: &mut Observation,
    cluster: &mut Cluster,
    words: &[&str],
) -> Result<(), String> {
    let primaries = &mut cluster.primaries;
    match words {
        ["reserved", "timeline", it] => {
            let timeline = u32::try_from(number(it)?).map_err(|error| error.to_string())?;
            primaries
                .timelines
                .insert(system_id(MINE), Timeline(timeline));
        }
        ["reserved", "failsafe", time] => {
            primaries.failsafe_ttl = Some(Duration::from_secs(number(time)?))
        }
        ["forked"] => cluster.primaries = cluster.forked(String::new(), Intent::Survive, &[]).0,
        ["forked", "as", "a", "copy"] => {
            cluster.primaries = cluster.forked(String::new(), Intent::Copy, &[]).0
        }
        ["quiet"] => obs.postgres.is_quiet = true,
        ["unleased", "nobody"] => primaries.unleased.clear(),
        ["unleased", who] => {
            let addresses = Addresses {
                conn_url: format!("postgres://{who}"),
                api_url: format!("http://{who}/patroni"),
            };
            primaries.unleased.insert(name(who), addresses);
        }
        ["knock", how @ ..] => {
            obs.tried.primary_probe = Some(PrimaryProbe {
                is_refused: how.contains(&"refused"),
                is_on_this_host: how.contains(&"loopback"),
                has_shut_down: how.contains(&"shutdown"),
            });
        }
        ["waypoint", "by", who, "at", lsn, how @ ..] => {
            let waypoint = Waypoint {
                by: name(who),
                system_id: system_id(MINE),
                timeline: Timeline(1),
                lsn: Lsn(number(lsn)?),
                digest: 7,
                synchronous: how.contains(&"synchronous"),
            };
            obs.postgres.lacks = how.contains(&"lacked").then(|| waypoint.clone());
            cluster.status.waypoint = Some(waypoint);
        }
        _ => return Err("what about the primaries?".to_owned()),
    }
    Ok(())
}
