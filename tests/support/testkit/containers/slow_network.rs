//! A TCP proxy that adds latency on the way to a container.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc;
use std::time::Duration;

use crate::clock;

use super::docker::{Container, Lab};

/// A proxy that listens on the host's address in the lab's network until the test program exits.
pub struct DelayProxy {
    address: SocketAddr,
    delay_ms: Arc<AtomicU64>,
}

impl DelayProxy {
    /// Starts a proxy to a container's port, at first without delay.
    pub fn to(lab: &Lab, container: &Container, port: u16) -> DelayProxy {
        let container = container.clone();
        DelayProxy::to_address(lab, move || Some((container.ip()?, port).into()))
    }

    /// Like [`DelayProxy::to`], for a server whose address is looked up for each connection.
    pub fn to_address(
        lab: &Lab,
        find: impl Fn() -> Option<SocketAddr> + Send + 'static,
    ) -> DelayProxy {
        let listener = TcpListener::bind((lab.gateway(), 0)).unwrap();
        let way = DelayProxy {
            address: listener.local_addr().unwrap(),
            delay_ms: Arc::default(),
        };
        let delay_ms = way.delay_ms.clone();
        std::thread::spawn(move || {
            for client in listener.incoming() {
                let (Ok(client), Some(address)) = (client, find()) else {
                    continue;
                };
                let Ok(server) = TcpStream::connect(address) else {
                    continue;
                };
                forward(&client, &server, &delay_ms);
                forward(&server, &client, &delay_ms);
            }
        });
        way
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Sets the latency in each direction.
    pub fn delay(&self, delay: Duration) {
        let millis = u64::try_from(delay.as_millis()).unwrap();
        self.delay_ms.store(millis, Ordering::Relaxed);
    }
}

/// Forwards one direction. Data is read at once, and written in order when its delay has passed.
fn forward(from: &TcpStream, to: &TcpStream, delay_ms: &Arc<AtomicU64>) {
    let (mut from, mut to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
    let _is_closed = to.set_nodelay(true).is_err();
    let delay_ms = delay_ms.clone();
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || {
        let mut buffer = [0; 16 * 1024];
        while let Ok(count @ 1..) = from.read(&mut buffer) {
            let travel = Duration::from_millis(delay_ms.load(Ordering::Relaxed));
            if sender
                .send((clock::now() + travel, buffer[..count].to_vec()))
                .is_err()
            {
                return;
            }
        }
    });
    std::thread::spawn(move || {
        while let Ok((arrival, bytes)) = receiver.recv() {
            std::thread::sleep(arrival.since(clock::now()));
            if to.write_all(&bytes).is_err() {
                break;
            }
        }
        let _ = to.shutdown(Shutdown::Both);
    });
}
