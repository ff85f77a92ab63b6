//! Ends the sessions of given clients: idle ones, or those whose client is gone.

use std::net::SocketAddr;

use crate::Settings;
use crate::sql::{SqlError, Target, other_clients};

/// Ends the idle sessions of these clients, whose addresses are given as the server sees them. Returns how many sessions were signalled.
pub async fn end(settings: &Settings, clients: &[SocketAddr]) -> Result<usize, SqlError> {
    if clients.is_empty() {
        return Ok(0);
    }
    let session = Target::local(settings).connect().await?;
    Ok(session.simple(&statement(clients)).await?.len())
}

/// Like [`end`], whatever the sessions are doing. Standbys are left to `wal_sender_timeout`.
pub async fn end_lost(settings: &Settings, clients: &[SocketAddr]) -> Result<usize, SqlError> {
    if clients.is_empty() {
        return Ok(0);
    }
    let session = Target::local(settings).connect().await?;
    let statement = format!(
        "SELECT pg_catalog.pg_terminate_backend(pid) FROM pg_catalog.pg_stat_activity WHERE {} AND {}",
        other_clients(session.version().await?),
        is_one_of(clients)
    );
    Ok(session.simple(&statement).await?.len())
}

/// The condition for a session of one of these clients.
pub(crate) fn is_one_of(clients: &[SocketAddr]) -> String {
    let client = |client: &SocketAddr| {
        let (host, port) = (client.ip().to_canonical(), client.port());
        format!("('{host}'::pg_catalog.inet, {port})")
    };
    let clients: Vec<String> = clients.iter().map(client).collect();
    format!("(client_addr, client_port) IN ({})", clients.join(", "))
}

fn statement(clients: &[SocketAddr]) -> String {
    format!(
        "SELECT pg_catalog.pg_terminate_backend(pid) FROM pg_catalog.pg_stat_activity WHERE state = 'idle' AND {}",
        is_one_of(clients)
    )
}
