//! Sends a command such as `howdah cluster kill leader` to the running test cluster.

use std::time::Duration;

use anyhow::{Context as _, bail};
use howdah_config::HostPort;
use howdah_peers::{Client, ClientSettings};
use hyper::Method;
use serde_json::Value;
use tokio::net::TcpStream;

use super::arguments::{FaultTarget, Request};
use super::control::TIMEOUT;
use super::variables::from_here;

/// Sends the request and returns the text to print.
pub(super) async fn ask(control: &HostPort, request: &Request) -> anyhow::Result<String> {
    let (method, path) = match request {
        Request::Kill(target) => inject("kill", target, None),
        Request::Pause(target) => inject("pause", target, None),
        Request::Cut(target) => inject("cut", target, None),
        Request::Slow { target, by } => inject("slow", target, *by),
        Request::Fill(target) => inject("fill", target, None),
        Request::Restart(target) => inject("restart", target, None),
        Request::Switchover { member } => (Method::POST, format!("faults/switchover/{member}")),
        Request::Heal => (Method::POST, "faults/heal".to_owned()),
        Request::Status => (Method::GET, "faults".to_owned()),
    };
    let url = format!("http://{}", from_here(control));
    let absent = || {
        format!(
            "no test cluster answers at {url}; start one with `howdah cluster`, or set PATRONI_RESTAPI_LISTEN to its address"
        )
    };
    await_listener(&from_here(control)).await;
    let client = Client::new(&ClientSettings::default())?;
    let limit = TIMEOUT + Duration::from_secs(5);
    let answer = client.call(method, &url, &path, None, limit).await;
    let answer = answer.with_context(absent)?;
    let body: Value = serde_json::from_str(&answer.body).unwrap_or_default();
    match body["message"].as_str() {
        Some(message) if answer.status == 200 => Ok(message.to_owned()),
        Some(message) => bail!("{message}"),
        None if body["healthy"].is_boolean() => Ok(format!("{body:#}")),
        None => bail!(absent()),
    }
}

/// Gives a cluster that was started a moment ago the time to open its port.
async fn await_listener(address: &HostPort) {
    let listens = async {
        while TcpStream::connect(address.to_string()).await.is_err() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    // The request itself reports a cluster that is not there.
    let _ = tokio::time::timeout(Duration::from_secs(5), listens).await;
}

fn inject(name: &str, target: &FaultTarget, delay: Option<Duration>) -> (Method, String) {
    let query: Vec<String> = [("for", target.length), ("by", delay)]
        .into_iter()
        .filter_map(|(key, time)| Some(format!("{key}={}ms", time?.as_millis())))
        .collect();
    let path = format!("faults/{name}/{}?{}", target.member, query.join("&"));
    (Method::POST, path)
}
