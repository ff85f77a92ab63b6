//! The recording client. It commits one row at a time, and records which node acknowledged each row and when.

use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use crate::clock;
use futures_util::{StreamExt, stream};
use howdah_core::types::Moment;
use tokio_postgres::error::SqlState;
use tokio_postgres::{AsyncMessage, Client, Config, NoTls, SimpleQueryMessage};

use super::client::block_on;
use super::judge::Ack;

/// The members' current addresses.
pub type Addresses = Arc<Mutex<Vec<IpAddr>>>;

/// The number of writers that move to whichever member is writable, like an application. Each member also has a pinned writer, which would detect two
/// primaries at once.
const ROAMING: usize = 2;
/// The timeout of a pinned writer. It is long, so that a late answer from a server that was frozen is still recorded.
const PINNED_TIMEOUT: Duration = Duration::from_secs(15);
const ROAMING_TIMEOUT: Duration = Duration::from_secs(3);
const PAUSE: Duration = Duration::from_millis(10);

pub struct Recorder {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

struct Shared {
    stop: AtomicBool,
    next: AtomicU64,
    acks: Mutex<Vec<Ack>>,
    addresses: Addresses,
    password: String,
}

impl Recorder {
    /// Starts the writers. The table `chaos (id bigint primary key, node text)` must exist.
    pub fn start(addresses: Addresses, password: &str) -> Recorder {
        let members = addresses.lock().unwrap().len();
        let shared = Arc::new(Shared {
            stop: AtomicBool::new(false),
            next: AtomicU64::new(1),
            acks: Mutex::default(),
            addresses,
            password: password.to_owned(),
        });
        let threads = (0..members + ROAMING)
            .map(|number| {
                let shared = shared.clone();
                let pin = (number < members).then_some(number);
                std::thread::spawn(move || block_on(shared.write(pin)))
            })
            .collect();
        Recorder { shared, threads }
    }

    /// Removes and returns the acknowledgements recorded since the last call, sorted by time.
    pub fn take(&self) -> Vec<Ack> {
        let mut acks = std::mem::take(&mut *self.shared.acks.lock().unwrap());
        acks.sort_by_key(|ack| ack.acknowledged);
        acks
    }

    /// Whether a row that was sent after `moment` has been acknowledged.
    pub fn wrote_after(&self, moment: Moment) -> bool {
        let acks = self.shared.acks.lock().unwrap();
        acks.iter().rev().any(|ack| ack.sent > moment)
    }
}

impl Drop for Recorder {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

/// A connection to the server whose host name is `node`.
struct Session {
    client: Client,
    node: Arc<str>,
    /// Set when the server sends a warning. The commit that it then reports may not have reached the synchronous standbys.
    warned: Arc<AtomicBool>,
}

enum Said {
    Acknowledged,
    ReadOnly,
    /// The write was not acknowledged, but the connection is still usable.
    Refused,
    Nothing,
}

impl Shared {
    async fn write(&self, pin: Option<usize>) {
        let time_limit = match pin {
            Some(_) => PINNED_TIMEOUT,
            None => ROAMING_TIMEOUT,
        };
        let mut turn = pin.unwrap_or(0);
        while !self.stop.load(Ordering::Relaxed) {
            let address = {
                let addresses = self.addresses.lock().unwrap();
                addresses[turn % addresses.len()]
            };
            if let Some(session) = connect(address, &self.password).await {
                self.converse(&session, time_limit, pin.is_some()).await;
            }
            if pin.is_none() {
                turn += 1;
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Writes until the connection fails. Unless `stays` is set, it also returns when the server is a standby.
    async fn converse(&self, session: &Session, time_limit: Duration, stays: bool) {
        while !self.stop.load(Ordering::Relaxed) {
            // Check before writing, so that rejected writes do not flood a standby's log.
            let said = match session.is_writable().await {
                Some(true) => self.insert(session, time_limit).await,
                Some(false) => Said::ReadOnly,
                None => Said::Nothing,
            };
            match said {
                Said::Acknowledged | Said::Refused => (),
                Said::ReadOnly if stays => (),
                Said::ReadOnly | Said::Nothing => return,
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    async fn insert(&self, session: &Session, time_limit: Duration) -> Said {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        let node = &session.node;
        let sql = format!(
            "insert into chaos values ({id}, '{node}') returning \
             substr(pg_walfile_name(pg_current_wal_insert_lsn()), 1, 8), (extract(epoch from clock_timestamp()) * 1000)::bigint"
        );
        let sent = clock::now();
        let answer = tokio::time::timeout(time_limit, session.client.simple_query(&sql)).await;
        let (acknowledged, wall) = (clock::now(), clock::wall().0);
        let messages = match answer {
            Ok(Ok(messages)) => messages,
            Ok(Err(error)) if session.client.is_closed() || error.as_db_error().is_none() => {
                return Said::Nothing;
            }
            Ok(Err(error)) if error.code() == Some(&SqlState::READ_ONLY_SQL_TRANSACTION) => {
                return Said::ReadOnly;
            }
            Ok(Err(_)) => return Said::Refused,
            Err(_) => return Said::Nothing,
        };
        if session.warned.swap(false, Ordering::Relaxed) {
            return Said::Refused;
        }
        let (timeline, server_wall) = read(&messages).unwrap();
        let ago = Duration::from_millis(wall.saturating_sub(server_wall).unsigned_abs());
        let executed = Moment(acknowledged.0.saturating_sub(ago)).clamp(sent, acknowledged);
        self.acks.lock().unwrap().push(Ack {
            id,
            node: node.clone(),
            timeline,
            sent,
            executed,
            acknowledged,
        });
        Said::Acknowledged
    }
}

fn read(messages: &[SimpleQueryMessage]) -> Option<(u32, i64)> {
    let row = messages.iter().find_map(|message| match message {
        SimpleQueryMessage::Row(row) => Some(row),
        _ => None,
    })?;
    Some((
        u32::from_str_radix(row.get(0)?, 16).ok()?,
        row.get(1)?.parse().ok()?,
    ))
}

impl Session {
    async fn is_writable(&self) -> Option<bool> {
        let question = self.client.simple_query("select pg_is_in_recovery()");
        let messages = tokio::time::timeout(ROAMING_TIMEOUT, question)
            .await
            .ok()?
            .ok()?;
        messages.iter().find_map(|message| match message {
            SimpleQueryMessage::Row(row) => Some(row.get(0) == Some("f")),
            _ => None,
        })
    }
}

async fn connect(address: IpAddr, password: &str) -> Option<Session> {
    let mut config = Config::new();
    config
        .host(address.to_string())
        .user("postgres")
        .password(password)
        .dbname("postgres")
        .application_name("recorder");
    let attempt = tokio::time::timeout(Duration::from_secs(1), config.connect(NoTls));
    let (client, mut connection) = attempt.await.ok()?.ok()?;
    let warned = Arc::new(AtomicBool::new(false));
    let flag = warned.clone();
    tokio::spawn(async move {
        let mut messages = stream::poll_fn(|context| connection.poll_message(context));
        while let Some(Ok(message)) = messages.next().await {
            if let AsyncMessage::Notice(_) = message {
                flag.store(true, Ordering::Relaxed);
            }
        }
    });
    // An address can move to another container, so ask the server for its host name.
    let question = client.simple_query("select trim(e'\\n' from pg_read_file('/etc/hostname'))");
    let messages = tokio::time::timeout(ROAMING_TIMEOUT, question)
        .await
        .ok()?
        .ok()?;
    let node = messages.iter().find_map(|message| match message {
        SimpleQueryMessage::Row(row) => row.get(0).map(Arc::from),
        _ => None,
    })?;
    Some(Session {
        client,
        node,
        warned,
    })
}
