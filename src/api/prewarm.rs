//! `POST /prewarm` (not in Patroni): the leader sends a part of its list of buffers, which this standby reads into its host's page cache.

use std::sync::Arc;

use axum::extract::{Request, State};
use howdah_support::prewarm::{self, Batch, MAX_BATCH_EXTENTS};
use tokio::sync::Semaphore;

use super::actions::Answer;
use super::{Api, BodyRequirement, read_object};

/// One thread for the regular warming and one for a switchover. A disk that hangs keeps them, and must not collect more.
static LOADERS: Semaphore = Semaphore::const_new(2);

/// Answers with the number of bytes that were read from the disk.
pub(super) async fn post(State(api): State<Arc<Api>>, request: Request) -> Answer {
    let body = read_object(request, BodyRequirement::Body).await?;
    let batch = serde_json::from_value::<Batch>(body.into()).ok();
    let Some(batch) = batch.filter(|it| it.extents.len() <= MAX_BATCH_EXTENTS as usize) else {
        return Err(api.text(
            400,
            &format!("This is not a list of at most {MAX_BATCH_EXTENTS} extents"),
        ));
    };
    let view = api.view();
    let standby = view.postgres.as_ref().filter(|it| !it.is_writable());
    let (Some(version), Some(data_dir)) =
        (standby.map(|it| it.server_version), view.data_dir.clone())
    else {
        return Err(api.text(503, "This member is not a running standby"));
    };
    let Ok(permit) = LOADERS.try_acquire() else {
        return Err(api.text(503, "Earlier extents are still being read"));
    };
    let loading = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        prewarm::load(&data_dir, version, &batch)
    });
    match loading.await {
        Ok(Some(bytes)) => Ok(api.text(200, &bytes.to_string())),
        Ok(None) | Err(_) => Err(api.text(507, "More would displace pages that are in use")),
    }
}
