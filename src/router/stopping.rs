//! A router's planned stop. It accepts no more clients, lets the transactions of its own clients and of the pooler's finish, and then exits. A client
//! that lists several hosts and checks its connections before use sees no error.

use std::time::Duration;

use howdah_config::Dynamic;
use tokio::sync::oneshot;

use super::forward::{Order, RouteSender};
use crate::pooler::{Pooler, Primary};

/// The extra time that clients get if there is no primary. A leader's router stops while its successor is being promoted.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(5);
/// The most time that clients get, whatever `drain_timeout` is. Init waits a minute for the router.
const MAX_DRAIN_TIME: Duration = Duration::from_secs(50);

/// Returns when the clients have finished, or their time is over.
pub(super) async fn drain(
    forwarder: &RouteSender,
    pooler: Option<&mut Pooler>,
    primary: Primary,
    drain_timeout: Option<Duration>,
) {
    let limit = drain_timeout.unwrap_or_else(|| Dynamic::default().drain_timeout);
    let limit = limit.min(MAX_DRAIN_TIME);
    if limit.is_zero() {
        return;
    }
    let seconds = limit.as_secs();
    tracing::info!("the router stops; open transactions get {seconds} s to finish");
    let (sender, drained) = oneshot::channel();
    forwarder.order(Order::Stop(sender));
    let time_is_over = tokio::time::sleep(match primary {
        Primary::Serves | Primary::Partitioned => limit,
        Primary::Absent | Primary::Drains => SUCCESSOR_TIMEOUT + limit,
    });
    let own = async {
        tokio::select! {
            _ = drained => {}
            () = time_is_over => tracing::warn!("the router cuts off the sessions that have not finished after {seconds} s (drain_timeout)"),
        }
    };
    let pooled = async {
        if let Some(pooler) = pooler {
            let fail_checks = |time| forwarder.order(Order::FailPooledChecks(time));
            pooler.drain(SUCCESSOR_TIMEOUT, limit, fail_checks).await;
        }
    };
    tokio::join!(own, pooled);
}
