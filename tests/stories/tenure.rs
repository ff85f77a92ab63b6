//! The lines of a story that are about the members' lease.

use std::time::Duration;

use howdah_core::cluster::{Cluster, Grant, Tenure};
use howdah_core::ha::decision::{Job, StopMode, StopPurpose};
use howdah_core::ha::ledger::{Holder, Limit};
use howdah_core::ha::observation::JobView;
use howdah_core::ha::{Observation, track_tenure};
use howdah_core::types::{Lsn, Revision};

use crate::picture::{Picture, name, number, secs};

const TIMEOUT: Duration = Duration::from_secs(10);

/// Applies the words that follow "tenure".
pub(crate) fn change(
    obs: &mut Observation,
    cluster: &mut Cluster,
    words: &[&str],
) -> Result<(), String> {
    match words {
        ["offered"] => obs.settings.silence_failover_timeout = Some(TIMEOUT),
        [edition, "of", leader, "lists", names @ ..] => {
            cluster.tenure_revision = Some(Revision(number(edition)?));
            cluster.tenure = Some(Tenure {
                leader: name(leader),
                session: None,
                instance: None,
                edition: number(edition)?,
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

#[test]
fn a_server_that_has_given_the_key_away_may_finish_its_shutdown() {
    let mut picture = Picture::calm();
    for line in ["i am primary on 1 at 1000", "tenure 2 of a lists c"] {
        picture.change(line).unwrap();
    }
    let mut obs = picture.obs;
    let mut holder = Holder::default();
    holder.sending(obs.cluster().unwrap().tenure.as_ref().unwrap(), obs.now);
    for shut_down_at in [None, Some(Lsn(1000))] {
        let job = Job::Stop {
            mode: StopMode::Fast,
            bound: None,
            checkpoint: true,
            purpose: StopPurpose::Switchover,
        };
        obs.job = JobView::Running {
            job,
            since: obs.now,
            shut_down_at,
            cancelled: false,
        };
        track_tenure(&mut holder, &obs);
        assert_eq!(holder.limit() == Limit::Unlimited, shut_down_at.is_some());
    }
}
