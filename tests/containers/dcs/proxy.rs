//! A TCP proxy that injects network faults.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use anyhow::Context as _;
use howdah_member::dcs::{Document, Expect, Freshness};
use howdah_stores::Store;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use crate::harness::Cut;
use crate::harness::{acquired, done, eventually, latest};
use crate::port::free_port;
use crate::requests::Requests;

/// One proxy per member to the same server, so that each member can be cut off separately.
#[derive(Default)]
pub(crate) struct Proxies(RefCell<BTreeMap<String, Rc<Proxy>>>);

impl Proxies {
    pub(crate) async fn of(&self, member: &str, target: &str) -> Rc<Proxy> {
        if let Some(proxy) = self.0.borrow().get(member) {
            return Rc::clone(proxy);
        }
        let proxy = Proxy::start(target).await;
        let mut proxies = self.0.borrow_mut();
        Rc::clone(proxies.entry(member.to_owned()).or_insert(proxy))
    }

    /// How many requests have passed through. The count is meaningful only without TLS.
    pub(crate) fn requests(&self) -> u64 {
        let proxies = self.0.borrow();
        proxies.values().map(|proxy| proxy.requests.get()).sum()
    }

    /// How many bytes the server has sent.
    pub(crate) fn answered(&self) -> u64 {
        let proxies = self.0.borrow();
        proxies.values().map(|proxy| proxy.answered.get()).sum()
    }
}

/// A proxy for one address. Mending a cut closes the existing connections, so data that was held back is never delivered.
pub(crate) struct Proxy {
    pub(crate) address: SocketAddr,
    target: Rc<RefCell<String>>,
    state: watch::Sender<State>,
    listening: Cell<bool>,
    requests: Rc<Cell<u64>>,
    answered: Rc<Cell<u64>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct State {
    cut: Option<Cut>,
    generation: u64,
}

impl Proxy {
    pub(crate) async fn start(target: &str) -> Rc<Self> {
        // Outgoing connections never get a port from `free_port`'s range, so the port is still free when a cut is mended.
        let listener = TcpListener::bind(("127.0.0.1", free_port()));
        let listener = listener.await.unwrap();
        let proxy = Rc::new(Proxy {
            address: listener.local_addr().unwrap(),
            target: Rc::new(RefCell::new(target.to_owned())),
            state: watch::Sender::new(State {
                cut: None,
                generation: 0,
            }),
            listening: Cell::new(true),
            requests: Rc::default(),
            answered: Rc::default(),
        });
        proxy.accept(listener);
        proxy
    }

    pub(crate) fn cut(&self, how: Cut) {
        self.state.send_modify(|state| {
            state.cut = Some(how);
            if how == Cut::Refused {
                state.generation += 1;
            }
        });
        if how == Cut::Refused {
            self.listening.set(false);
        }
    }

    /// Switches to another server and closes the existing connections.
    pub(crate) fn redirect(&self, target: &str) {
        self.redirect_new_connections(target);
        self.state.send_modify(|state| state.generation += 1);
    }

    /// Like `redirect`, but keeps the existing connections open.
    pub(crate) fn redirect_new_connections(&self, target: &str) {
        self.target.replace(target.to_owned());
    }

    pub(crate) async fn mend(&self) {
        self.state.send_modify(|state| {
            state.cut = None;
            state.generation += 1;
        });
        if !self.listening.replace(true) {
            // The accept task releases the port only after it has seen the cut.
            let listener = loop {
                match TcpListener::bind(self.address).await {
                    Ok(listener) => break listener,
                    Err(_) => tokio::task::yield_now().await,
                }
            };
            self.accept(listener);
        }
    }

    fn accept(&self, listener: TcpListener) {
        let (target, state) = (Rc::clone(&self.target), self.state.clone());
        let seen = (Rc::clone(&self.requests), Rc::clone(&self.answered));
        let mut changes = state.subscribe();
        let generation = changes.borrow_and_update().generation;
        tokio::task::spawn_local(async move {
            loop {
                tokio::select! {
                    accepted = listener.accept() => {
                        let Ok((client, _)) = accepted else { return };
                        let (target, state) = (target.borrow().clone(), state.subscribe());
                        tokio::task::spawn_local(forward(client, target, state, seen.clone()));
                    }
                    _ = changes.wait_for(|s| s.cut == Some(Cut::Refused) && s.generation != generation) => return,
                }
            }
        });
    }
}

async fn forward(
    client: TcpStream,
    target: String,
    mut state: watch::Receiver<State>,
    (requests, answered): (Rc<Cell<u64>>, Rc<Cell<u64>>),
) {
    let generation = state.borrow().generation;
    let Ok(server) = TcpStream::connect(&target).await else {
        return;
    };
    let (from_client, to_client) = client.into_split();
    let (from_server, to_server) = server.into_split();
    let mut counting = Requests::default();
    let count = |piece: &[u8]| requests.set(requests.get() + counting.begin_in(piece));
    let there = pipe(from_client, to_server, state.clone(), false, count);
    let bytes = |piece: &[u8]| answered.set(answered.get() + piece.len() as u64);
    let back = pipe(from_server, to_client, state.clone(), true, bytes);
    tokio::select! {
        _ = there => {}
        _ = back => {}
        _ = state.wait_for(|s| s.generation != generation) => {}
    }
}

/// Forwards one direction of a connection, except while that direction is cut.
async fn pipe(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    mut state: watch::Receiver<State>,
    answers: bool,
    mut seen: impl FnMut(&[u8]),
) {
    let passes = |state: &State| match state.cut {
        None | Some(Cut::Late(_)) => true,
        Some(Cut::AnswersLost) => !answers,
        Some(Cut::Refused | Cut::Silent) => false,
    };
    // The queue keeps delayed data in order and prevents the delays from adding up.
    let (on_its_way, mut arriving) = mpsc::unbounded_channel::<(Instant, Vec<u8>)>();
    let reading = async move {
        let mut buffer = vec![0; 16 * 1024];
        while let Ok(count @ 1..) = from.read(&mut buffer).await {
            seen(&buffer[..count]);
            let Ok(cut) = state.wait_for(passes).await.map(|state| state.cut) else {
                return;
            };
            let late = match cut {
                Some(Cut::Late(by)) if answers => Duration::from_millis(by),
                _ => Duration::ZERO,
            };
            let arrival = (Instant::now() + late, buffer[..count].to_vec());
            if on_its_way.send(arrival).is_err() {
                return;
            }
        }
    };
    let writing = async {
        while let Some((at, bytes)) = arriving.recv().await {
            tokio::time::sleep_until(at).await;
            if to.write_all(&bytes).await.is_err() {
                return;
            }
        }
    };
    tokio::select! {
        () = writing => {}
        () = async { reading.await; std::future::pending().await } => {}
    }
}

/// Checks that `store` keeps working while each of its proxies in turn silently drops all traffic. `writer` must connect without them.
pub(crate) async fn each_goes_silent(
    store: &Store,
    writer: &Store,
    proxies: &[Rc<Proxy>],
) -> anyhow::Result<()> {
    let lease = acquired(store).await?;
    for (turn, proxy) in proxies.iter().enumerate() {
        proxy.cut(Cut::Silent);
        done(store.renew(&lease).await).with_context(|| format!("turn {turn}"))?;
        latest(store)
            .await
            .with_context(|| format!("turn {turn}"))?;
        let wanted = u64::try_from(turn)? + 1;
        let text = format!("{{\"optime\":{wanted}}}");
        done(writer.put(Document::Status, &text, Expect::Anything).await)?;
        eventually("the other member's write", async || {
            let cluster = store.load(Freshness::Recent).await.ok()?;
            (cluster.status.optime.0 == wanted).then_some(())
        })
        .await?;
        proxy.mend().await;
    }
    Ok(())
}
