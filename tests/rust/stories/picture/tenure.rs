//! The lines of a story that are about the members' lease.

use std::time::Duration;

use howdah_core::cluster::{Cluster, Grant, Tenure};
use howdah_core::ha::Observation;
use howdah_core::types::Revision;

use super::{name, number, secs};

const TIMEOUT: Duration = Duration::from_secs(10);

/// Applies the words that follow "tenure".
pub(crate) fn change(
    obs: &mut Observation,
    cluster: &mut Cluster,
    words: &[&str],
) -> Result<(), String> {
    match words {
        ["offered"] => obs.settings.silence_failover_timeout = Some(TIMEOUT),
        [generation, "of", leader, "lists", names @ ..] => {
            cluster.tenure_revision = Some(Revision(number(generation)?));
            cluster.tenure = Some(Tenure {
                leader: name(leader),
                session: None,
                instance: None,
                generation: number(generation)?,
                heard_by: names.iter().copied().map(name).collect(),
                timeout: TIMEOUT,
                revoked: None,
            });
        }
        ["revoked"] => {
            let key = cluster.leader.as_ref().map(|key| key.revision);
            cluster.tenure.as_mut().ok_or("which tenure?")?.revoked = key;
        }
        ["confirmed"] => obs.holder.confirmed.clone_from(&cluster.tenure),
        ["answered", "by", names @ ..] => {
            obs.holder.steady = names.iter().copied().map(name).collect()
        }
        ["ran", "out"] => obs.holder.frozen = true,
        ["extended", "by", who, age, "ago,", "closed", closed] => {
            let (age, closed) = (secs(age)?, number(closed)?);
            let peer = obs
                .peers
                .iter_mut()
                .flatten()
                .find(|it| it.name == name(who));
            let answer = peer.and_then(|peer| peer.answer.as_mut());
            *answer.map_or(&mut obs.grant, |it| &mut it.grant) = Some(Grant { closed, age });
        }
        _ => return Err("what of the tenure?".to_owned()),
    }
    Ok(())
}
