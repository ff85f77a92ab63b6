//! Clients of the cluster: plain HTTP and SQL.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tokio_postgres::{Client, Config, NoTls, SimpleQueryMessage};

use crate::http::{Response, request};

/// Sends one request to the REST API. Returns `None` if there is no HTTP response in time: one second for a GET, otherwise 30.
pub fn http(ip: IpAddr, method: &str, path: &str, body: &str) -> Option<Response> {
    http_with("", ip, method, path, body)
}

/// Like [`http`], with the password of the superuser `postgres`.
pub fn http_as_superuser(
    password: &str,
    ip: IpAddr,
    method: &str,
    path: &str,
    body: &str,
) -> Option<Response> {
    use base64::Engine as _;
    let pair = base64::engine::general_purpose::STANDARD.encode(format!("postgres:{password}"));
    http_with(
        &format!("Authorization: Basic {pair}\r\n"),
        ip,
        method,
        path,
        body,
    )
}

fn http_with(headers: &str, ip: IpAddr, method: &str, path: &str, body: &str) -> Option<Response> {
    let wait = Duration::from_secs(if method == "GET" { 1 } else { 30 });
    request((ip, 8008).into(), wait, headers, method, path, body)
}

/// Runs one future on a runtime of its own.
pub fn block_on<F: Future>(future: F) -> F::Output {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap()
        .block_on(future)
}

pub async fn connect(
    address: SocketAddr,
    password: &str,
    options: &str,
) -> Result<Client, tokio_postgres::Error> {
    let mut config = Config::new();
    config
        .options(options)
        .host(address.ip().to_string())
        .port(address.port())
        .user("postgres")
        .password(password)
        .dbname("postgres");
    config.connect_timeout(Duration::from_millis(500));
    let (client, connection) = config.connect(NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}

/// The error of [`query`] when a server or proxy accepts the connection but never answers.
pub const SILENCE: &str = "no answer in 10 s";

/// Runs `sql` and returns the first column of every row, one per line.
pub fn query(address: SocketAddr, password: &str, sql: &str) -> Result<String, String> {
    let said = |error: tokio_postgres::Error| match error.as_db_error() {
        Some(error) => format!("{}: {}", error.code().code(), error.message()),
        None => error.to_string(),
    };
    block_on(async {
        let work = async {
            let client = connect(address, password, "").await.map_err(said)?;
            let messages = client.simple_query(sql).await.map_err(said)?;
            let rows = messages.iter().filter_map(|message| match message {
                SimpleQueryMessage::Row(row) => Some(row.get(0).unwrap_or_default().to_owned()),
                _ => None,
            });
            Ok(rows.collect::<Vec<_>>().join("\n"))
        };
        tokio::time::timeout(Duration::from_secs(10), work)
            .await
            .unwrap_or_else(|_| Err(SILENCE.to_owned()))
    })
}
