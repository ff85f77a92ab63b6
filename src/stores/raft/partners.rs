//! Finds out which stores the other nodes hold. It calls them as a client, because nodes of different stores refuse each other.

use std::io;
use std::time::Duration;

use futures_util::future::join_all;
use howdah_core::member_state::StoreCopy;
use tokio::time::timeout;

use super::client::Client;
use super::disk::NodeId;
use super::transport::{Credentials, Introduction};
use super::{NodeSettings, first_password, fork, peer, stored};

/// What [`ask`] sends in the place of a node's address. It calls before its own node listens, so behind NAT nothing shows who it is.
pub(super) const ENQUIRY: &str = "enquiry";

/// A store that takes longer for a read counts as having no majority.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// Enough for a connection and a read across a continent.
const QUICK_TIMEOUT: Duration = Duration::from_millis(600);

/// The node at `address` and its copy of a store, if it has one. What that store replaces is known only if it has a majority.
async fn ask(settings: &NodeSettings, address: &str) -> io::Result<Option<(NodeId, StoreCopy)>> {
    let credentials = Credentials {
        introduction: Introduction {
            address: ENQUIRY.to_owned(),
            ..Introduction::default()
        },
        secret: settings.password.clone(),
        other_secret: settings.other_password.clone(),
        may_omit_secret: first_password::is_pending(settings),
    };
    let peer = peer::connect_to(address, None, settings.connection_timeout, &credentials)
        .await?
        .peer;
    let Some((id, identity)) = peer.node.zip(peer.formation.clone()) else {
        return Ok(None);
    };
    let client = Client::with(vec![address.to_owned()], credentials);
    let records = client
        .records("", howdah_support::clock::now() + READ_TIMEOUT)
        .await;
    let copy = StoreCopy {
        identity,
        history: peer.history(),
        is_open: true,
        is_current: records.is_ok(),
        ..fork::ancestry(&records.into_iter().flatten().collect())
    };
    Ok(Some((id, copy)))
}

/// The partners that answer, with their copies.
pub(super) async fn copies(settings: &NodeSettings) -> Vec<(String, StoreCopy)> {
    let asked = settings.partners().into_iter().map(async |address| {
        let (_, copy) = ask(settings, &address).await.ok()??;
        Some((address, copy))
    });
    join_all(asked).await.into_iter().flatten().collect()
}

/// The partner whose store `continue-alone` has put in the place of `own`, unless `own` still has a majority. A dead partner must not hold up a start,
/// so only those count that answer at once.
pub(crate) async fn successor(settings: &NodeSettings, own: &StoreCopy) -> Option<String> {
    let asked = settings.partners().into_iter().map(async |address| {
        let (_, copy) = timeout(QUICK_TIMEOUT, ask(settings, &address))
            .await
            .ok()?
            .ok()??;
        copy.is_current.then_some((address, copy))
    });
    let current = Vec::from_iter(join_all(asked).await.into_iter().flatten());
    let is_alive = current.iter().any(|(_, it)| it.identity == own.identity);
    let (address, _) = current
        .into_iter()
        .find(|(_, it)| !is_alive && it.replaces.contains(&own.identity))?;
    Some(address)
}

/// The partners that answer, except for those without a majority that have no vote in this node's store, or hold one that it has replaced. It reads
/// this node's directory, and blocks meanwhile.
pub(crate) async fn voting(settings: &NodeSettings) -> Vec<String> {
    let own = stored::peek(&settings.data_dir, "")
        .ok()
        .and_then(|(copy, _)| copy)
        .unwrap_or_default();
    let voters = stored::voter_ids(&settings.data_dir).ok();
    let asked = settings.partners().into_iter().map(async |address| {
        let votes = match ask(settings, &address).await {
            Ok(None) => false,
            Ok(Some((_, it))) if it.is_current => true,
            // A node that is ahead of this one may have been admitted since.
            Ok(Some((id, it))) if it.identity == own.identity => {
                it.history.applied > own.history.applied
                    || voters.as_ref().is_none_or(|all| all.contains(&id))
            }
            Ok(Some((_, it))) => !own.replaces.contains(&it.identity),
            // A node that refuses this secret is alive, and may hold anything.
            Err(error) => error.kind() == io::ErrorKind::PermissionDenied,
        };
        votes.then_some(address)
    });
    join_all(asked).await.into_iter().flatten().collect()
}
