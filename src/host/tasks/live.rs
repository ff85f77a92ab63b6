//! Answers peers with PostgreSQL's current status. This runs beside the loop, because in an election members query each other while their loops wait.

use std::time::Duration;

use howdah_member::task::Task;
use howdah_postgres::Settings;
use howdah_postgres::inspection::observe::{Observer, SampleOptions};
use howdah_view::node::{LiveStatus, PostgresStatus};
use tokio::sync::{mpsc, oneshot, watch};

use super::Context;

/// An unused connection is closed after this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The capacity of the request queue. One query answers all requests that arrived before it began.
const QUEUE_CAPACITY: usize = 64;
/// How long one query may take.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

pub(in crate::host) fn start(context: &Context) -> LiveStatus {
    let (sender, mut requests) = mpsc::channel(QUEUE_CAPACITY);
    context.start_worker(Task::LIVE_STATUS, async move |it| {
        serve(it.settings.clone(), &mut requests).await
    });
    LiveStatus(sender)
}

async fn serve(
    mut settings: watch::Receiver<Settings>,
    requests: &mut mpsc::Receiver<oneshot::Sender<Option<PostgresStatus>>>,
) {
    let mut observer = Observer::new();
    loop {
        let first = match tokio::time::timeout(IDLE_TIMEOUT, requests.recv()).await {
            Ok(request) => request,
            Err(_) => {
                observer.forget();
                requests.recv().await
            }
        };
        let Some(first) = first else { return };
        let mut waiting = vec![first];
        while let Ok(request) = requests.try_recv() {
            waiting.push(request);
        }
        if settings.has_changed().unwrap_or(false) {
            observer.forget();
        }
        let now = settings.borrow_and_update().clone();
        let query = observer.observe(&now, SampleOptions::default());
        let status = match tokio::time::timeout(QUERY_TIMEOUT, query).await {
            Ok(Ok(sample)) => Some(sample.status()),
            Ok(Err(error)) => {
                tracing::debug!("no status for a peer: {error}");
                None
            }
            Err(_) => None,
        };
        if status.is_none() {
            observer.forget();
        }
        for request in waiting {
            // The caller may have given up.
            let _gone = request.send(status.clone());
        }
    }
}
