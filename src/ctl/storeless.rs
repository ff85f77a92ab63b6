//! What `check` and `explain` can still find out when the store does not answer. The embedded store fails with the members' disks.

use std::time::Duration;

use futures_util::future::join_all;
use howdah_config::{Config, HostPort};
use howdah_peers::Client;
use howdah_view::documents::Explain;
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
            for line in join_all(urls.iter().map(|url| ask(&client, url, &target.name)))
                .await
                .into_iter()
                .flatten()
            {
                text += &format!("\n{line}");
            }
        }
        Err(Failure::Error(text))
    }
}

/// The members that the configuration names.
fn api_urls(config: &Config) -> Vec<String> {
    let Some(production) = &config.production else {
        return vec![config.local_api_url()];
    };
    let port = config.restapi.connect_address.port;
    let addresses = production
        .members
        .iter()
        .cloned()
        .map(|host| HostPort { host, port }.or_port(8008));
    addresses.map(|it| config.api_url_at(&it)).collect()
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
