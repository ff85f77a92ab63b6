//! A proxy that imitates the etcd releases in which only `root` may list the servers (3.4.42, 3.5.28 and 3.6.9, but not later ones). It refuses
//! `MemberList` and forwards all other requests.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use http_body_util::{Either, Empty};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http2::SendRequest;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

/// A running proxy. It stops accepting connections when it is dropped.
pub(crate) struct Front {
    pub(crate) address: SocketAddr,
    refused: Arc<AtomicU32>,
    accepting: JoinHandle<()>,
}

impl Front {
    /// Starts a proxy without TLS in front of the server at this address.
    pub(crate) async fn start(server: String) -> anyhow::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        let refused = Arc::new(AtomicU32::new(0));
        let count = Arc::clone(&refused);
        let accepting = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve(stream, server.clone(), Arc::clone(&count)));
            }
        });
        Ok(Front {
            address,
            refused,
            accepting,
        })
    }

    /// How many `MemberList` requests have been refused.
    pub(crate) fn refused(&self) -> u32 {
        self.refused.load(Ordering::SeqCst)
    }
}

impl Drop for Front {
    fn drop(&mut self) {
        self.accepting.abort();
    }
}

async fn serve(stream: TcpStream, server: String, count: Arc<AtomicU32>) -> anyhow::Result<()> {
    let behind = TokioIo::new(TcpStream::connect(server).await?);
    let (sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), behind).await?;
    tokio::spawn(connection);
    let service = service_fn(|request| answer(request, sender.clone(), Arc::clone(&count)));
    hyper::server::conn::http2::Builder::new(TokioExecutor::new())
        .serve_connection(TokioIo::new(stream), service)
        .await?;
    Ok(())
}

async fn answer(
    request: Request<Incoming>,
    mut server: SendRequest<Incoming>,
    count: Arc<AtomicU32>,
) -> anyhow::Result<Response<Either<Incoming, Empty<Bytes>>>> {
    if request.uri().path() != "/etcdserverpb.Cluster/MemberList" {
        return Ok(server.send_request(request).await?.map(Either::Left));
    }
    count.fetch_add(1, Ordering::SeqCst);
    // `ErrGRPCPermissionDenied` in etcd's api/v3rpc/rpctypes.
    Ok(Response::builder()
        .header("content-type", "application/grpc")
        .header("grpc-status", "7")
        .header("grpc-message", "etcdserver: permission denied")
        .body(Either::Right(Empty::new()))?)
}
