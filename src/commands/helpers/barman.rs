//! `patroni_barman`: asks pg-backup-api for a recovery (`recover`, a bootstrap or replica method), or to switch the configuration of a Barman
//! server (`config-switch`, a callback).

use std::io::Write as _;
use std::time::Duration;

use howdah_peers::{CallError, Client, ClientSettings, Verify};
use http_body_util::Full;
use hyper::body::Bytes;
use hyper::{Method, Request};
use serde_json::{Value, json};

use super::{LogFn, ParsedArguments};

const USAGE: &str = "\
Usage: patroni_barman --api-url URL [--cert-file FILE] [--key-file FILE] [--retry-wait 2] [--max-retries 5] [--log-file FILE] COMMAND
  recover --barman-server NAME --ssh-command COMMAND --data-directory DIR [--backup-id latest] [--loop-wait 10]
  config-switch --barman-server NAME {--barman-model NAME | --reset} --switch-when {promoted|demoted|always} ACTION ROLE CLUSTER";

/// The exit status if the API reports a problem or does not answer at all.
const EXIT_API_NOT_OK: u8 = 254;
const EXIT_NO_COMMAND: u8 = 255;
const EXIT_USAGE: u8 = 2;
/// The timeout for one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The seconds between two polls of a configuration switch, unless `--loop-wait` is given.
const SWITCH_POLL_SECONDS: u64 = 5;

const KNOWN_OPTIONS: [&str; 14] = [
    "api-url",
    "cert-file",
    "key-file",
    "retry-wait",
    "max-retries",
    "log-file",
    "barman-server",
    "ssh-command",
    "data-directory",
    "datadir",
    "backup-id",
    "loop-wait",
    "barman-model",
    "switch-when",
];

pub(super) async fn run(arguments: &[String], say: &mut LogFn<'_>) -> u8 {
    let parsed = match ParsedArguments::new(arguments, &KNOWN_OPTIONS, &["reset", "help"]) {
        Ok(parsed) => parsed,
        Err(why) => {
            say(&format!("{USAGE}\n{why}"));
            return EXIT_USAGE;
        }
    };
    let mut file = parsed.get("log-file").and_then(|path| {
        let file = std::fs::File::options()
            .create(true)
            .append(true)
            .open(path);
        file.map_err(|why| say(&format!("{path}: {why}"))).ok()
    });
    let mut say = |line: &str| match &mut file {
        // A full disk is no reason to stop a recovery.
        Some(file) => drop(writeln!(file, "{line}")),
        None => say(line),
    };
    match execute(&parsed).await {
        Ok(()) => 0,
        Err((status, why)) => {
            say(&why);
            status
        }
    }
}

/// Runs the command. An error has the exit status and the message.
async fn execute(parsed: &ParsedArguments) -> Result<(), (u8, String)> {
    let (is_switch, words) = match parsed.words.split_first() {
        Some((command, words)) if command == "recover" => (false, words),
        Some((command, words)) if command == "config-switch" => (true, words),
        _ => return Err((EXIT_NO_COMMAND, USAGE.to_owned())),
    };
    let usage = |status: u8, why: String| (status, format!("{USAGE}\n{why}"));
    let api = Api::new(parsed).map_err(|why| usage(EXIT_USAGE, why))?;
    let (server, request, wait) = if is_switch {
        let switch = Switch::new(parsed, words).map_err(|why| usage(4, why))?;
        if !switch.is_due() {
            return Err((1, format!("nothing to do when the role is {}", switch.role)));
        }
        (switch.server, switch.request, switch.wait)
    } else {
        recovery(parsed).map_err(|why| usage(EXIT_USAGE, why))?
    };
    api.check_api_status()
        .await
        .map_err(|why| (EXIT_API_NOT_OK, why))?;
    let (exit_failed, exit_unknown) = if is_switch { (2, 3) } else { (1, 2) };
    match api.operate(server, &request, wait).await {
        Ok(true) => Ok(()),
        Ok(false) => Err((
            exit_failed,
            "the operation has failed; Barman's log says why".to_owned(),
        )),
        Err(why) => Err((exit_unknown, why)),
    }
}

fn recovery(parsed: &ParsedArguments) -> Result<(&str, Value, Duration), String> {
    let directory = parsed
        .get("data-directory")
        .map_or_else(|| parsed.required("datadir"), Ok)
        .map_err(|_| "--data-directory is required".to_owned())?;
    let request = json!({
        "type": "recovery",
        "backup_id": parsed.get("backup-id").unwrap_or("latest"),
        "remote_ssh_command": parsed.required("ssh-command")?,
        "destination_directory": directory,
    });
    let wait = parsed.number("loop-wait", 10)?;
    Ok((
        parsed.required("barman-server")?,
        request,
        Duration::from_secs(wait),
    ))
}

/// The arguments of `config-switch`.
struct Switch<'a> {
    server: &'a str,
    request: Value,
    when: &'a str,
    role: &'a str,
    wait: Duration,
}

impl Switch<'_> {
    fn new<'a>(parsed: &'a ParsedArguments, words: &'a [String]) -> Result<Switch<'a>, String> {
        let [_, role, _] = words else {
            return Err("ACTION, ROLE and CLUSTER are required".to_owned());
        };
        let known = [
            "primary",
            "promoted",
            "standby_leader",
            "replica",
            "demoted",
        ];
        if !known.contains(&role.as_str()) {
            return Err(format!("{role} is no role"));
        }
        let when = parsed.required("switch-when")?;
        if !matches!(when, "promoted" | "demoted" | "always") {
            return Err(format!(
                "--switch-when: {when} is not one of promoted, demoted, always"
            ));
        }
        let request = match (parsed.get("barman-model"), parsed.get("reset")) {
            (Some(model), None) => json!({"type": "config_switch", "model_name": model}),
            (None, Some(_)) => json!({"type": "config_switch", "reset": true}),
            _ => return Err("one of --barman-model and --reset is required".to_owned()),
        };
        Ok(Switch {
            server: parsed.required("barman-server")?,
            request,
            when,
            role,
            wait: Duration::from_secs(parsed.number("loop-wait", SWITCH_POLL_SECONDS)?),
        })
    }

    fn is_due(&self) -> bool {
        match self.when {
            "promoted" => matches!(self.role, "primary" | "promoted"),
            "demoted" => matches!(self.role, "replica" | "demoted"),
            _ => true,
        }
    }
}

struct Api {
    client: Client,
    url: String,
    /// The path part of the URL.
    base: String,
    pause: Duration,
    attempts: u32,
}

impl Api {
    fn new(parsed: &ParsedArguments) -> Result<Api, String> {
        let url = parsed.required("api-url")?.trim_end_matches('/');
        let base = url
            .split_once("://")
            .and_then(|(_, rest)| rest.get(rest.find('/')?..));
        let settings = ClientSettings {
            certfile: parsed.get("cert-file").map(str::to_owned),
            keyfile: parsed.get("key-file").map(str::to_owned),
            verify: Verify::Full,
            ..ClientSettings::default()
        };
        Ok(Api {
            client: Client::new(&settings).map_err(|error| error.to_string())?,
            url: url.to_owned(),
            base: base.unwrap_or_default().to_owned(),
            pause: Duration::from_secs(parsed.number("retry-wait", 2)?),
            attempts: parsed.number("max-retries", 5)?,
        })
    }

    /// Sends a GET, or a POST if there is a body, with retries. A POST whose response was lost is not repeated, because it may have taken effect.
    async fn call(&self, path: &str, body: Option<&Value>) -> Result<String, String> {
        let mut left = self.attempts;
        loop {
            let method = body.map_or(Method::GET, |_| Method::POST);
            let text = body.map(Value::to_string).unwrap_or_default();
            let request = Request::builder()
                .method(method)
                .uri(format!("{}/{path}", self.base))
                .header("content-type", "application/json")
                .body(Full::new(Bytes::from(text)))
                .map_err(|error| error.to_string())?;
            let why = match self
                .client
                .request(&self.url, request, REQUEST_TIMEOUT)
                .await
            {
                Ok(answer) if (200..300).contains(&answer.status) => return Ok(answer.body),
                Ok(answer) => {
                    let body: String = answer.body.chars().take(300).collect();
                    return Err(format!("{path}: status {}, {body}", answer.status));
                }
                Err(CallError::Unanswered(why)) if body.is_some() => return Err(why),
                Err(error) => error.to_string(),
            };
            if left == 0 {
                return Err(format!("{path}: {why}"));
            }
            left -= 1;
            tokio::time::sleep(self.pause).await;
        }
    }

    async fn check_api_status(&self) -> Result<(), String> {
        let status = self.call("status", None).await?;
        if status.trim() == "\"OK\"" {
            Ok(())
        } else {
            Err(format!("pg-backup-api is not healthy: {status}"))
        }
    }

    /// Starts an operation and waits for it to end. Returns whether it succeeded.
    async fn operate(&self, server: &str, request: &Value, wait: Duration) -> Result<bool, String> {
        let path = format!("servers/{server}/operations");
        let parse = |text: &str| {
            serde_json::from_str::<Value>(text).map_err(|why| format!("{path}: {why}"))
        };
        let started = parse(&self.call(&path, Some(request)).await?)?;
        let id = started
            .get("operation_id")
            .and_then(Value::as_str)
            .ok_or_else(|| format!("{path}: there is no operation_id in {started}"))?;
        // Barman keeps writing even if a poll fails, so only several bad responses in a row end the wait.
        let mut left = self.attempts;
        loop {
            let answer = self.call(&format!("{path}/{id}"), None).await;
            let seen = answer.and_then(|text| parse(&text));
            let status = seen
                .as_ref()
                .ok()
                .and_then(|seen| seen.get("status")?.as_str());
            match (status, left) {
                (Some("DONE"), _) => return Ok(true),
                (Some("FAILED"), _) => return Ok(false),
                (Some("IN_PROGRESS"), _) => left = self.attempts,
                (_, 0) => return Err(format!("{path}/{id}: no status in {}", seen?)),
                (_, _) => left -= 1,
            }
            tokio::time::sleep(wait).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::super::tests::words;
    use super::*;

    /// Mocks pg-backup-api. The first poll finds an operation in progress, the next two get bad responses, and later ones get the status `last`.
    /// With `LOST`, all later responses are bad too.
    async fn stand_in(well: &'static str, last: &'static str) -> (String, Arc<Mutex<Vec<String>>>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/base", listener.local_addr().unwrap());
        let asked = Arc::new(Mutex::new(Vec::new()));
        let kept = asked.clone();
        tokio::spawn(async move {
            let mut looks = 0;
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut request = String::new();
                while !request.contains("\r\n\r\n")
                    || (request.starts_with("POST") && !request.ends_with('}'))
                {
                    let mut buffer = [0; 4096];
                    let count = stream.read(&mut buffer).await.unwrap_or(0);
                    assert!(count > 0, "an unfinished request: {request}");
                    request.push_str(&String::from_utf8_lossy(&buffer[..count]));
                }
                let line = request.lines().next().unwrap_or_default();
                let (status, body) = match line {
                    "GET /base/status HTTP/1.1" => (200, well.to_owned()),
                    "POST /base/servers/main/operations HTTP/1.1" => {
                        let body = request.split("\r\n\r\n").nth(1).unwrap_or_default();
                        kept.lock().unwrap().push(body.to_owned());
                        (202, r#"{"operation_id": "op-1"}"#.to_owned())
                    }
                    "GET /base/servers/main/operations/op-1 HTTP/1.1" => {
                        looks += 1;
                        match (looks, last) {
                            (1, _) => (200, r#"{"status": "IN_PROGRESS"}"#.to_owned()),
                            (2, _) => (502, "a proxy".to_owned()),
                            (3, _) | (_, "LOST") => (200, "[]".to_owned()),
                            _ => (200, json!({"status": last}).to_string()),
                        }
                    }
                    _ => (404, "not there".to_owned()),
                };
                let answer = format!(
                    "HTTP/1.1 {status} x\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}",
                    body.len()
                );
                let _ = stream.write_all(answer.as_bytes()).await;
            }
        });
        (url, asked)
    }

    async fn ran(line: &str) -> (u8, String) {
        let mut logged = String::new();
        let mut say = |line: &str| logged.push_str(&format!("{line}\n"));
        (run(&words(line), &mut say).await, logged)
    }

    const RECOVER: &str = "recover --barman-server main --ssh-command ssh --datadir=/data --loop-wait 0 --scope=x --role=replica --connstring=y";

    #[tokio::test]
    async fn a_recovery_is_asked_for_and_waited_for() {
        for (last, code) in [("DONE", 0), ("FAILED", 1)] {
            let (url, asked) = stand_in("\"OK\"", last).await;
            let (got, logged) = ran(&format!("--api-url {url} {RECOVER} --backup-id b7")).await;
            assert_eq!(got, code, "{logged}");
            let sent: Value = serde_json::from_str(&asked.lock().unwrap()[0]).unwrap();
            assert_eq!(
                sent,
                json!({"type": "recovery", "backup_id": "b7", "remote_ssh_command": "ssh", "destination_directory": "/data"})
            );
        }
        let (url, _) = stand_in("\"OK\"", "LOST").await;
        let (code, logged) = ran(&format!("--api-url {url} {RECOVER}")).await;
        assert!(code == 2 && logged.contains("no status"), "{logged}");
        let (url, _) = stand_in("\"OK\"", "DONE").await;
        let elsewhere = RECOVER.replace("main", "other");
        let (code, logged) = ran(&format!("--api-url {url} {elsewhere}")).await;
        assert!(code == 2 && logged.contains("status 404"), "{logged}");
    }

    #[tokio::test]
    async fn a_configuration_is_switched_when_the_role_asks_for_it() {
        let always = "config-switch --barman-server main --switch-when always --reset";
        let model = "config-switch --barman-server main --barman-model m --switch-when";
        for (line, code, sent) in [
            (
                format!("{always} on_role_change replica c"),
                0,
                json!({"type": "config_switch", "reset": true}),
            ),
            (
                format!("{model} promoted on_role_change primary c"),
                0,
                json!({"type": "config_switch", "model_name": "m"}),
            ),
            (
                format!("{model} promoted on_role_change replica c"),
                1,
                Value::Null,
            ),
            (
                format!("{model} demoted on_role_change standby_leader c"),
                1,
                Value::Null,
            ),
            (
                format!("{model} sometimes on_role_change replica c"),
                4,
                Value::Null,
            ),
            (
                format!("{model} always --reset on_role_change replica c"),
                4,
                Value::Null,
            ),
            (
                format!("{model} always on_role_change boss c"),
                4,
                Value::Null,
            ),
            (format!("{model} always"), 4, Value::Null),
        ] {
            let (url, asked) = stand_in("\"OK\"", "DONE").await;
            let (got, logged) = ran(&format!("--api-url {url} --loop-wait 0 {line}")).await;
            assert_eq!(got, code, "{line}: {logged}");
            let asked = asked.lock().unwrap().first().cloned();
            let asked = asked.map_or(Value::Null, |text| serde_json::from_str(&text).unwrap());
            assert_eq!(asked, sent, "{line}");
        }
    }

    #[tokio::test]
    async fn an_api_that_is_not_well_or_not_there_has_its_own_status() {
        let (url, _) = stand_in("\"sick\"", "DONE").await;
        assert_eq!(ran(&format!("--api-url {url} {RECOVER}")).await.0, 254);
        let gone = "--api-url http://127.0.0.1:1 --retry-wait 0 --max-retries 1";
        assert_eq!(ran(&format!("{gone} {RECOVER}")).await.0, 254, "P6");
        assert_eq!(ran("--api-url http://127.0.0.1:1").await.0, 255);
        assert_eq!(ran("recover --barman-server main").await.0, 2);
    }
}
