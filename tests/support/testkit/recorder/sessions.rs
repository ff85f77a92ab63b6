//! The drivers that a recorder can use. Each gives a connection up if an answer takes longer than its `patience`.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::time::timeout;
use tokio_postgres::SimpleQueryMessage;

use super::Session;
use crate::containers::client::connect;

/// A session of the superuser, without TLS.
pub(super) fn native(
    address: SocketAddr,
    password: &str,
    patience: Duration,
) -> Result<Session, String> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    // The option keeps rejected writes from flooding the server's log.
    let login = runtime.block_on(async {
        timeout(
            Duration::from_secs(1),
            connect(address, password, "-c log_min_messages=fatal"),
        )
        .await
    });
    let mut client = Some(
        login
            .map_err(|it| it.to_string())?
            .map_err(|it| it.to_string())?,
    );
    Ok(Box::new(move |sql| {
        let asked = client.take().ok_or("the connection was given up")?;
        let answer = runtime
            .block_on(async { timeout(patience, asked.simple_query(sql)).await })
            .map_err(|it| it.to_string())?;
        client = Some(asked);
        let value = answer
            .map_err(|it| it.to_string())?
            .iter()
            .find_map(|message| match message {
                SimpleQueryMessage::Row(row) => row.get(0).map(str::to_owned),
                _ => None,
            });
        Ok(value.unwrap_or_default())
    }))
}

struct Psql(Child);

impl Drop for Psql {
    fn drop(&mut self) {
        let _ended = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// Starts psql with the network and the files of the process `pid`, and returns its lines too. `options` are for the shell.
fn psql(
    pid: &str,
    url: &str,
    password: &str,
    options: &str,
) -> Result<(Psql, mpsc::Receiver<String>), String> {
    let script = format!(
        r#"cd /tmp; exec /usr/lib/postgresql/*/bin/psql -XwAt -v ON_ERROR_STOP=1 "$0" {options}"#
    );
    let mut psql = Command::new("nsenter")
        .args(["-t", pid, "-n", "-m", "sh", "-c", &script, url])
        .env("PGPASSWORD", password)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .map(Psql)
        .map_err(|it| it.to_string())?;
    let (tell, lines) = mpsc::channel();
    let mut said = BufReader::new(psql.0.stdout.take().unwrap())
        .lines()
        .map_while(Result::ok);
    std::thread::spawn(move || said.try_for_each(|line| tell.send(line)));
    Ok((psql, lines))
}

/// A session of libpq, with the network and the files of the process `pid`. Any error ends it.
pub(super) fn libpq(
    pid: &str,
    url: &str,
    password: &str,
    patience: Duration,
) -> Result<Session, String> {
    let (psql, lines) = psql(pid, url, password, "-q")?;
    let mut psql = Some(psql);
    Ok(Box::new(move |sql| {
        let asked = psql.take().ok_or("the connection was given up")?;
        writeln!(asked.0.stdin.as_ref().unwrap(), "{sql};").map_err(|it| it.to_string())?;
        let line = lines.recv_timeout(patience).map_err(|it| it.to_string())?;
        psql = Some(asked);
        Ok(line)
    }))
}

/// Like [`libpq`], but it sends a cancel request after `patience`, and waits as long again for the answer.
pub(super) fn cancelling(
    pid: &str,
    url: &str,
    password: &str,
    patience: Duration,
) -> Result<Session, String> {
    let (psql, lines) = psql(pid, url, password, "2>&1")?;
    let mut psql = Some(psql);
    Ok(Box::new(move |sql| {
        let asked = psql.take().ok_or("the connection was given up")?;
        // After a cancel request psql prints the command's tag but no rows, so the value comes as a notice.
        let block = format!(
            "DO $$ DECLARE r record; BEGIN {sql} INTO r; RAISE NOTICE 'value %', r; END $$;"
        );
        writeln!(asked.0.stdin.as_ref().unwrap(), "{block}").map_err(|it| it.to_string())?;
        let (mut value, mut is_cancelled) = (String::new(), false);
        loop {
            match lines.recv_timeout(patience) {
                Ok(line) if line == "DO" => break,
                Ok(line) => {
                    if let Some((_, row)) = line.split_once("NOTICE:  value ") {
                        row.trim_matches(['(', ')', '"']).clone_into(&mut value);
                    }
                }
                Err(mpsc::RecvTimeoutError::Timeout) if !is_cancelled => {
                    is_cancelled = true;
                    let _ended = kill_process(Pid::from_child(&asked.0), Signal::INT);
                }
                Err(error) => return Err(error.to_string()),
            }
        }
        psql = (!is_cancelled).then_some(asked);
        Ok(value)
    }))
}
