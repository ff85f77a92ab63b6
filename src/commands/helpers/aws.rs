//! `patroni_aws {on_start|on_stop|on_role_change} ROLE CLUSTER`: tags the EC2 instance it runs on, and its volumes, with the role.
//!
//! The instance's identity comes from its metadata service (version 2, with a session token). The tags go to EC2's query API, in requests signed
//! with signature version 4. The credentials come from the usual variables, or else from a web identity's role (as for pods in EKS), or else
//! from the instance's role.

use std::collections::BTreeMap;
use std::time::Duration;

use howdah_core::backoff::Backoff;
use howdah_core::percent;
use howdah_peers::{Client, ClientSettings, Verify};
use howdah_support::clock;
use http_body_util::Full;
use hyper::Request;
use hyper::body::Bytes;
use ring::hmac;
use serde_json::Value;
use sha2::{Digest as _, Sha256};

use super::LogFn;

/// How long calls to EC2's API are retried.
pub(super) const RETRY_TIMEOUT: Duration = Duration::from_secs(300);
/// The timeout for one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const METADATA_URL: &str = "http://169.254.169.254";
const API_VERSION: &str = "2016-11-15";
const TOKEN_SERVICE_VERSION: &str = "2011-06-15";
const FORM_CONTENT_TYPE: &str = "application/x-www-form-urlencoded; charset=utf-8";
const ACTIONS: [&str; 3] = ["on_start", "on_stop", "on_role_change"];

type Variables = BTreeMap<String, String>;

/// Returns 1 for wrong arguments and otherwise 0, even if nothing could be tagged, because a tag is not worth a failed callback.
pub(super) async fn run(
    arguments: &[String],
    variables: &Variables,
    say: &mut LogFn<'_>,
    time_limit: Duration,
) -> u8 {
    let (role, cluster) = match arguments {
        [action, role, cluster] if ACTIONS.contains(&action.as_str()) => (role, cluster),
        _ => {
            say("Usage: patroni_aws {on_start|on_stop|on_role_change} ROLE CLUSTER");
            return 1;
        }
    };
    let settings = ClientSettings {
        cacert: variables.get("AWS_CA_BUNDLE").cloned(),
        verify: Verify::Full,
        ..ClientSettings::default()
    };
    let client = match Client::new(&settings) {
        Ok(client) => client,
        Err(error) => {
            say(&format!("AWS_CA_BUNDLE can not be used: {error}"));
            return 0;
        }
    };
    let host = match Instance::ask(&client, variables).await {
        Ok(instance) => instance,
        Err(why) => {
            say(&format!(
                "this is not an EC2 instance, or its metadata cannot be read; nothing is tagged: {why}"
            ));
            return 0;
        }
    };
    let begin = clock::now();
    let mut backoff = Backoff::millis(1000, 30_000);
    loop {
        match tag(&client, variables, &host, role, cluster).await {
            Ok(volumes) => {
                say(&format!(
                    "tagged {} and {volumes} volumes with the role {role}",
                    host.id
                ));
                return 0;
            }
            Err(why) if clock::now().since(begin) + backoff.pause() < time_limit => {
                say(&format!("{why}; trying again"));
            }
            Err(why) => {
                say(&format!("nothing more is tagged: {why}"));
                return 0;
            }
        }
        tokio::time::sleep(backoff.step()).await;
    }
}

/// Tags the instance and its volumes. Returns the number of volumes.
async fn tag(
    client: &Client,
    variables: &Variables,
    host: &Instance,
    role: &str,
    cluster: &str,
) -> Result<usize, String> {
    let keys = host.keys(client, variables).await?;
    let api = Api {
        client,
        endpoint: host.endpoint(variables, "ec2"),
        region: &host.region,
        keys: &keys,
    };
    api.create_tags(std::slice::from_ref(&host.id), &[("Role", role)])
        .await?;
    let filter = vec![
        ("Filter.1.Name".to_owned(), "attachment.instance-id"),
        ("Filter.1.Value.1".to_owned(), host.id.as_str()),
    ];
    let volumes = volumes(&api.call("DescribeVolumes", filter).await?);
    if !volumes.is_empty() {
        let name = format!("spilo_{cluster}");
        let tags = [("Name", &*name), ("Role", role), ("Instance", &host.id)];
        api.create_tags(&volumes, &tags).await?;
    }
    Ok(volumes.len())
}

/// Extracts the volume IDs without duplicates. The response repeats each one in its attachment.
fn volumes(answer: &str) -> Vec<String> {
    let mut found: Vec<String> = answer
        .split("<volumeId>")
        .skip(1)
        .filter_map(|rest| Some(rest.split_once("</volumeId>")?.0.to_owned()))
        .collect();
    found.sort();
    found.dedup();
    found
}

/// This machine's identity, from the metadata service.
struct Instance {
    id: String,
    region: String,
    metadata: String,
    token: String,
}

impl Instance {
    async fn ask(client: &Client, variables: &Variables) -> Result<Instance, String> {
        let metadata = variables
            .get("AWS_EC2_METADATA_SERVICE_ENDPOINT")
            .map_or(METADATA_URL, String::as_str)
            .trim_end_matches('/')
            .to_owned();
        let request = Request::put("/latest/api/token")
            .header("x-aws-ec2-metadata-token-ttl-seconds", "21600")
            .body(Full::default());
        let token = answer(client, &metadata, request).await?;
        let mut instance = Instance {
            id: String::new(),
            region: String::new(),
            metadata,
            token,
        };
        let document = instance
            .look_up(client, "/latest/dynamic/instance-identity/document")
            .await?;
        let document: Value = serde_json::from_str(&document).map_err(|error| error.to_string())?;
        let text = |key: &str| {
            let value = document.get(key).and_then(Value::as_str);
            value
                .map(str::to_owned)
                .ok_or_else(|| format!("the instance's identity has no {key}"))
        };
        instance.id = text("instanceId")?;
        instance.region = text("region")?;
        Ok(instance)
    }

    async fn look_up(&self, client: &Client, path: &str) -> Result<String, String> {
        let request = Request::get(path)
            .header("x-aws-ec2-metadata-token", &self.token)
            .body(Full::default());
        answer(client, &self.metadata, request).await
    }

    /// Returns the URL of a service: the configured one, or else AWS's default for the region.
    fn endpoint(&self, variables: &Variables, service: &str) -> String {
        let own = format!("AWS_ENDPOINT_URL_{}", service.to_uppercase());
        let configured = variables.get(&own).or(variables.get("AWS_ENDPOINT_URL"));
        if let Some(configured) = configured {
            return configured.clone();
        }
        let country = if self.region.starts_with("cn-") {
            ".cn"
        } else {
            ""
        };
        format!("https://{service}.{}.amazonaws.com{country}", self.region)
    }

    /// Exchanges the web identity token in a file for the role's keys. The request needs no signature, because the token authenticates it.
    async fn keys_of_web_identity(
        &self,
        client: &Client,
        variables: &Variables,
        token_file: &str,
        role: &str,
    ) -> Result<Keys, String> {
        let token = tokio::fs::read_to_string(token_file)
            .await
            .map_err(|error| format!("AWS_WEB_IDENTITY_TOKEN_FILE, {token_file}: {error}"))?;
        let session = variables.get("AWS_ROLE_SESSION_NAME");
        let form = format!(
            "Action=AssumeRoleWithWebIdentity&Version={TOKEN_SERVICE_VERSION}&RoleArn={}&RoleSessionName={}&WebIdentityToken={}",
            percent::encoded(role),
            percent::encoded(session.map_or("patroni_aws", String::as_str)),
            percent::encoded(token.trim())
        );
        let request = Request::post("/")
            .header("content-type", FORM_CONTENT_TYPE)
            .body(Full::new(Bytes::from(form)));
        let answer = answer(client, &self.endpoint(variables, "sts"), request)
            .await
            .map_err(|why| format!("AssumeRoleWithWebIdentity: {why}"))?;
        let text = |name: &str| {
            let (_, rest) = answer.split_once(&format!("<{name}>"))?;
            Some(rest.split_once("</")?.0.trim().to_owned())
        };
        match (text("AccessKeyId"), text("SecretAccessKey")) {
            (Some(id), Some(secret)) => Ok(Keys {
                id,
                secret,
                token: text("SessionToken"),
            }),
            _ => Err(format!("there are no credentials for the role {role}")),
        }
    }

    /// The keys from the environment, else those of a web identity, else those of the instance's role.
    async fn keys(&self, client: &Client, variables: &Variables) -> Result<Keys, String> {
        let named = |name: &str| {
            variables
                .get(name)
                .filter(|value| !value.is_empty())
                .cloned()
        };
        if let (Some(id), Some(secret)) =
            (named("AWS_ACCESS_KEY_ID"), named("AWS_SECRET_ACCESS_KEY"))
        {
            let token = named("AWS_SESSION_TOKEN");
            return Ok(Keys { id, secret, token });
        }
        if let (Some(file), Some(role)) =
            (named("AWS_WEB_IDENTITY_TOKEN_FILE"), named("AWS_ROLE_ARN"))
        {
            return self
                .keys_of_web_identity(client, variables, &file, &role)
                .await;
        }
        let folder = "/latest/meta-data/iam/security-credentials/";
        let role = self.look_up(client, folder).await?;
        let role = role.lines().next().unwrap_or_default().trim();
        let keys = self.look_up(client, &format!("{folder}{role}")).await?;
        let keys: Value = serde_json::from_str(&keys).map_err(|error| error.to_string())?;
        let text = |key: &str| keys.get(key).and_then(Value::as_str).map(str::to_owned);
        match (text("AccessKeyId"), text("SecretAccessKey")) {
            (Some(id), Some(secret)) => Ok(Keys {
                id,
                secret,
                token: text("Token"),
            }),
            _ => Err(format!(
                "the role {role} of this instance has no credentials"
            )),
        }
    }
}

/// Sends a request and returns the body. Any status other than 200 is an error.
async fn answer(
    client: &Client,
    url: &str,
    request: hyper::http::Result<Request<Full<Bytes>>>,
) -> Result<String, String> {
    let request = request.map_err(|error| error.to_string())?;
    let path = request.uri().path().to_owned();
    let answer = client
        .request(url, request, REQUEST_TIMEOUT)
        .await
        .map_err(|error| error.to_string())?;
    if answer.status == 200 {
        Ok(answer.body)
    } else {
        let body: String = answer.body.chars().take(300).collect();
        Err(format!("{path}: status {}, {body}", answer.status))
    }
}

struct Keys {
    id: String,
    secret: String,
    token: Option<String>,
}

struct Api<'a> {
    client: &'a Client,
    endpoint: String,
    region: &'a str,
    keys: &'a Keys,
}

impl Api<'_> {
    async fn create_tags(&self, resources: &[String], tags: &[(&str, &str)]) -> Result<(), String> {
        let mut fields = Vec::new();
        for (number, id) in (1..).zip(resources) {
            fields.push((format!("ResourceId.{number}"), id.as_str()));
        }
        for (number, &(key, value)) in (1..).zip(tags) {
            fields.push((format!("Tag.{number}.Key"), key));
            fields.push((format!("Tag.{number}.Value"), value));
        }
        self.call("CreateTags", fields).await.map(drop)
    }

    async fn call(&self, action: &str, fields: Vec<(String, &str)>) -> Result<String, String> {
        let mut form = format!("Action={action}&Version={API_VERSION}");
        for (name, value) in fields {
            form.push_str(&format!("&{name}={}", percent::encoded(value)));
        }
        let at = chrono::DateTime::from_timestamp_millis(clock::wall().0).unwrap_or_default();
        let at = at.format("%Y%m%dT%H%M%SZ").to_string();
        let authority = self.endpoint.split("://").nth(1).unwrap_or_default();
        let host = authority.split('/').next().unwrap_or_default();
        let signed = SigningInput {
            content_type: FORM_CONTENT_TYPE,
            host,
            at: &at,
            region: self.region,
            service: "ec2",
            body: &form,
        };
        let mut request = Request::post("/")
            .header("content-type", FORM_CONTENT_TYPE)
            .header("x-amz-date", &at)
            .header("authorization", signed.authorization(self.keys));
        if let Some(token) = &self.keys.token {
            request = request.header("x-amz-security-token", token);
        }
        let request = request.body(Full::new(Bytes::from(form)));
        answer(self.client, &self.endpoint, request)
            .await
            .map_err(|why| format!("{action}: {why}"))
    }
}

/// The parts of a POST to `/`, without a query, that signature version 4 covers.
struct SigningInput<'a> {
    content_type: &'a str,
    host: &'a str,
    /// `YYYYMMDDTHHMMSSZ`.
    at: &'a str,
    region: &'a str,
    service: &'a str,
    body: &'a str,
}

impl SigningInput<'_> {
    fn authorization(&self, keys: &Keys) -> String {
        let mut headers = vec![
            ("content-type", self.content_type),
            ("host", self.host),
            ("x-amz-date", self.at),
        ];
        headers.extend(
            keys.token
                .as_deref()
                .map(|token| ("x-amz-security-token", token)),
        );
        let lines: String = headers
            .iter()
            .map(|(name, value)| format!("{name}:{value}\n"))
            .collect();
        let names: Vec<&str> = headers.iter().map(|(name, _)| *name).collect();
        let names = names.join(";");
        let request = format!(
            "POST\n/\n\n{lines}\n{names}\n{}",
            hex::encode(Sha256::digest(self.body))
        );
        let day = self.at.split('T').next().unwrap_or_default();
        let scope = format!("{day}/{}/{}/aws4_request", self.region, self.service);
        let text = format!(
            "AWS4-HMAC-SHA256\n{}\n{scope}\n{}",
            self.at,
            hex::encode(Sha256::digest(&request))
        );
        let secret = format!("AWS4{}", keys.secret);
        let parts = [day, self.region, self.service, "aws4_request", &text];
        let signature = parts
            .iter()
            .fold(secret.into_bytes(), |key, part| mac(&key, part));
        format!(
            "AWS4-HMAC-SHA256 Credential={}/{scope}, SignedHeaders={names}, Signature={}",
            keys.id,
            hex::encode(signature)
        )
    }
}

fn mac(key: &[u8], text: &str) -> Vec<u8> {
    let key = hmac::Key::new(hmac::HMAC_SHA256, key);
    hmac::sign(&key, text.as_bytes()).as_ref().to_vec()
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::super::tests::words;
    use super::*;

    /// From the test suite that AWS publishes for signature version 4 (post-x-www-form-urlencoded).
    #[test]
    fn signatures_are_those_of_the_published_samples() {
        let signed = SigningInput {
            content_type: "application/x-www-form-urlencoded",
            host: "example.amazonaws.com",
            at: "20150830T123600Z",
            region: "us-east-1",
            service: "service",
            body: "Param1=value1",
        };
        let keys = Keys {
            id: "AKIDEXAMPLE".into(),
            secret: "wJalrXUtnFEMI/K7MDENG+bPxRfiCYEXAMPLEKEY".into(),
            token: None,
        };
        assert_eq!(
            signed.authorization(&keys),
            "AWS4-HMAC-SHA256 Credential=AKIDEXAMPLE/20150830/us-east-1/service/aws4_request, \
             SignedHeaders=content-type;host;x-amz-date, \
             Signature=ff11897932ad3f4e8b18135d722051e5ac45fc38421b1da7b9d196a0fe09473a"
        );
    }

    /// Mocks both the metadata service and EC2, and records the requests. The first `faults` calls of the API fail.
    async fn stand_in(faults: usize) -> (String, Arc<Mutex<Vec<String>>>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let asked = Arc::new(Mutex::new(Vec::new()));
        let kept = asked.clone();
        tokio::spawn(async move {
            let mut faults = faults;
            while let Ok((mut stream, _)) = listener.accept().await {
                let request = read(&mut stream).await;
                let line = request.lines().next().unwrap_or_default().to_owned();
                let has = |text: &str| request.to_lowercase().contains(&text.to_lowercase());
                let with_token = has("x-aws-ec2-metadata-token: token-1");
                let (status, body) = match line.as_str() {
                    "PUT /latest/api/token HTTP/1.1" if has("token-ttl-seconds: 21600") => {
                        (200, "token-1")
                    }
                    "GET /latest/dynamic/instance-identity/document HTTP/1.1" if with_token => {
                        (200, r#"{"instanceId": "i-1", "region": "eu-west-1"}"#)
                    }
                    "GET /latest/meta-data/iam/security-credentials/ HTTP/1.1" if with_token => {
                        (200, "db-role")
                    }
                    "GET /latest/meta-data/iam/security-credentials/db-role HTTP/1.1"
                        if with_token =>
                    {
                        (
                            200,
                            r#"{"AccessKeyId": "AKID", "SecretAccessKey": "secret", "Token": "session"}"#,
                        )
                    }
                    "POST / HTTP/1.1" if has("&RoleArn=arn%3Aaws%3Aiam%3A%3A1%3Arole%2Fdb&") => {
                        let known = has("&WebIdentityToken=a.b.c") && !has("authorization");
                        let keys = "<Credentials><AccessKeyId>AKID</AccessKeyId><SecretAccessKey>secret</SecretAccessKey>\
                                    <SessionToken>session</SessionToken></Credentials>";
                        if known { (200, keys) } else { (403, "no") }
                    }
                    "POST / HTTP/1.1" if faults > 0 => {
                        faults -= 1;
                        (503, "later")
                    }
                    "POST / HTTP/1.1"
                        if has("authorization: AWS4-HMAC-SHA256 Credential=AKID/")
                            && has("/eu-west-1/ec2/aws4_request")
                            && has(
                                "SignedHeaders=content-type;host;x-amz-date;x-amz-security-token",
                            )
                            && has("x-amz-security-token: session") =>
                    {
                        (
                            200,
                            "<item><volumeId>vol-1</volumeId><attachmentSet><item><volumeId>vol-1</volumeId></item></attachmentSet></item>\
                             <item><volumeId>vol-2</volumeId></item>",
                        )
                    }
                    _ => (403, "no"),
                };
                if status == 200 && line.starts_with("POST") {
                    let form = request.split("\r\n\r\n").nth(1).unwrap_or_default();
                    kept.lock().unwrap().push(form.to_owned());
                }
                let answer = format!(
                    "HTTP/1.1 {status} x\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}",
                    body.len()
                );
                let _ = stream.write_all(answer.as_bytes()).await;
            }
        });
        (url, asked)
    }

    /// A request with its body.
    async fn read(stream: &mut tokio::net::TcpStream) -> String {
        let mut request = String::new();
        loop {
            if let Some((head, body)) = request.split_once("\r\n\r\n") {
                let length = head.lines().find_map(|line| {
                    let (name, value) = line.split_once(": ")?;
                    name.eq_ignore_ascii_case("content-length")
                        .then(|| value.parse().unwrap())
                });
                if body.len() >= length.unwrap_or(0) {
                    return request;
                }
            }
            let mut buffer = [0; 4096];
            match stream.read(&mut buffer).await {
                Ok(count) if count > 0 => {
                    request.push_str(&String::from_utf8_lossy(&buffer[..count]));
                }
                _ => return request,
            }
        }
    }

    async fn ran(line: &str, url: &str, time_limit: Duration) -> (u8, String) {
        ran_with(&[], line, url, time_limit).await
    }

    async fn ran_with(
        more: &[(&str, &str)],
        line: &str,
        url: &str,
        time_limit: Duration,
    ) -> (u8, String) {
        let all = [
            ("AWS_EC2_METADATA_SERVICE_ENDPOINT", url),
            ("AWS_ENDPOINT_URL", url),
        ];
        let all = all.iter().chain(more);
        let variables = all.map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        let mut logged = String::new();
        let mut say = |line: &str| logged.push_str(&format!("{line}\n"));
        let code = run(&words(line), &variables.collect(), &mut say, time_limit).await;
        (code, logged)
    }

    #[tokio::test]
    async fn a_web_identity_goes_before_the_role_of_the_instance() {
        let (url, asked) = stand_in(0).await;
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("token");
        std::fs::write(&file, "a.b.c\n").unwrap();
        let identity = [
            ("AWS_WEB_IDENTITY_TOKEN_FILE", file.to_str().unwrap()),
            ("AWS_ROLE_ARN", "arn:aws:iam::1:role/db"),
        ];
        let line = "on_start replica c";
        let (code, logged) = ran_with(&identity, line, &url, RETRY_TIMEOUT).await;
        assert!(code == 0 && logged.contains("tagged i-1"), "{logged}");
        let first = asked.lock().unwrap()[0].clone();
        assert!(
            first.starts_with("Action=AssumeRoleWithWebIdentity&Version=2011-06-15"),
            "{first}"
        );
        std::fs::remove_file(&file).unwrap();
        let (_, logged) = ran_with(&identity, line, &url, Duration::ZERO).await;
        assert!(logged.contains("AWS_WEB_IDENTITY_TOKEN_FILE"), "{logged}");
    }

    #[tokio::test]
    async fn the_instance_and_its_volumes_are_tagged_though_the_api_fails_at_first() {
        let (url, asked) = stand_in(1).await;
        let (code, logged) = ran("on_role_change primary my/cluster", &url, RETRY_TIMEOUT).await;
        assert_eq!(code, 0, "{logged}");
        assert!(
            logged.contains("CreateTags: /: status 503")
                && logged.ends_with("tagged i-1 and 2 volumes with the role primary\n"),
            "{logged}"
        );
        let version = "Version=2016-11-15";
        assert_eq!(
            *asked.lock().unwrap(),
            [
                format!(
                    "Action=CreateTags&{version}&ResourceId.1=i-1&Tag.1.Key=Role&Tag.1.Value=primary"
                ),
                format!(
                    "Action=DescribeVolumes&{version}&Filter.1.Name=attachment.instance-id&Filter.1.Value.1=i-1"
                ),
                format!(
                    "Action=CreateTags&{version}&ResourceId.1=vol-1&ResourceId.2=vol-2&Tag.1.Key=Name&Tag.1.Value=spilo_my%2Fcluster\
                     &Tag.2.Key=Role&Tag.2.Value=primary&Tag.3.Key=Instance&Tag.3.Value=i-1"
                ),
            ]
        );
    }

    #[tokio::test]
    async fn a_tag_that_can_not_be_set_is_no_failure_and_wrong_arguments_are() {
        let (url, asked) = stand_in(1000).await;
        let (code, logged) = ran("on_start replica c", &url, Duration::from_millis(10)).await;
        assert!(
            code == 0 && logged.contains("nothing more is tagged"),
            "{logged}"
        );
        assert!(asked.lock().unwrap().is_empty());
        let (code, logged) = ran("on_start replica c", "http://127.0.0.1:1", RETRY_TIMEOUT).await;
        assert!(
            code == 0 && logged.contains("not an EC2 instance"),
            "{logged}"
        );
        for line in [
            "",
            "on_start replica",
            "on_reload replica c",
            "on_start a b c",
        ] {
            let (code, logged) = ran(line, "http://127.0.0.1:1", RETRY_TIMEOUT).await;
            assert!(
                code == 1 && logged.starts_with("Usage: "),
                "{line}: {logged}"
            );
        }
    }
}
