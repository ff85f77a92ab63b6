//! What `list`, `check` and `explain` can still find out when the store does not answer. The embedded store fails with the members' disks.

use std::time::Duration;

use futures_util::future::join_all;
use howdah_config::Config;
use howdah_peers::Client;
use howdah_view::documents::Explain;
use howdah_view::listed::listed;
use howdah_view::overview::state::Severity;
use hyper::Method;

use super::{Failure, Session, Target, View, settings};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);

impl Session<'_> {
    /// Reads the store. A failure also has what the members say about themselves.
    pub(super) async fn load_or_diagnose(&self, target: &Target) -> Result<View, Failure> {
        let mut text = match target.load().await {
            Err(Failure::Error(text)) => text,
            other => return other,
        };
        let config = settings::load(&self.arguments, None, self.environment)?;
        if let Ok(client) = Client::new(&target.rest) {
            let urls = api_urls(&config);
            let asking = join_all(urls.iter().map(|url| ask(&client, url, &target.name)));
            let (state, lines) = tokio::join!(target.state_at(&urls), asking);
            match state.filter(|it| it.severity != Severity::Healthy) {
                // The store's error names the nodes that it has reached, which are not to blame.
                Some(state) if state.lacks_majority => text = state.to_string(),
                Some(state) => text = format!("{state}\n{text}"),
                None => {}
            }
            for line in lines.into_iter().flatten() {
                text += &format!("\n{line}");
            }
        }
        Err(Failure::Error(text))
    }
}

/// The members that the configuration names.
fn api_urls(config: &Config) -> Vec<String> {
    match config.production {
        Some(_) => listed(config).into_iter().map(|it| it.api_url).collect(),
        None => vec![config.local_api_url()],
    }
}

async fn ask(client: &Client, url: &str, scope: &str) -> Option<String> {
    let answer = client
        .call(Method::GET, url, "explain?only=self", None, REQUEST_TIMEOUT)
        .await;
    let report: Explain = serde_json::from_str(&answer.ok()?.body).ok()?;
    (report.scope == scope).then_some(())?;
    match report.disk {
        Some(disk) => Some(format!("{}: {disk}", report.name)),
        None => Some(report.members?.into_iter().next()?.sentence),
    }
}
