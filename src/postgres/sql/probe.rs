//! Probes of another member's server that leave no line in its log.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio_postgres::tls::TlsConnect as _;

use crate::files::conninfo::Upstream;
use crate::protocol::tls::Connector;
use crate::protocol::wire::{self, Ping};
use crate::sql::Target;
use crate::{Credentials, Settings};

/// Asks a remote server whether it accepts replication connections. It logs in as a standby would, because pg_hba.conf may reject any other attempt,
/// and the server would log that.
pub async fn ping_for_replication(settings: &Settings, server: &Upstream) -> Ping {
    let settings = &*settings.towards(server);
    let target = Target::remote(server, &settings.database, &settings.replication);
    match target.replication().connect().await {
        Err(error) if error.is_not_accepting_connections() => Ping::Rejecting,
        Err(error) if error.is_unresponsive() => Ping::NoResponse,
        Ok(_) | Err(_) => Ping::Accepting,
    }
}

/// Waits until a server answers a request for TLS, which it does even when it is busy (PostgreSQL documentation, "Message Flow").
///
/// # Errors
/// The connection has failed before that.
pub async fn await_answer(host: &str, port: u16) -> io::Result<()> {
    const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 47];
    const TIME_LIMIT: Duration = Duration::from_secs(30);

    let (mut stream, host) = (TcpStream::connect((host, port)).await?, host.to_owned());
    let (sender, answered) = oneshot::channel();
    // The server logs a client that leaves before the end of the handshake, so this outlives a caller that stops waiting.
    let asking = async move {
        stream.write_all(&SSL_REQUEST).await?;
        let answer = stream.read_u8().await?;
        let _gone = sender.send(());
        if answer == b'S' {
            let connector =
                Connector::new(&Credentials::default(), &host).map_err(io::Error::other)?;
            let stream = wire::Replication::new(Box::new(stream), None, None);
            let mut stream = connector.connect(stream).await?;
            stream.shutdown().await?;
            tokio::io::copy(&mut stream, &mut tokio::io::sink()).await?;
        }
        io::Result::Ok(())
    };
    tokio::spawn(tokio::time::timeout(TIME_LIMIT, asking));
    answered.await.map_err(io::Error::other)
}
