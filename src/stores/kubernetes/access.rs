//! Finds the API server and the credentials: from the service account inside a pod, and from a kubeconfig elsewhere (spec/dcs.md §5.7).

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, bail};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use howdah_config::{Environment, yaml};
use howdah_core::secret::Secret;
use howdah_tls::client::{Identity, Tls, Trust};
use howdah_tls::pem::Pem;
use serde_json::{Value, json};

use crate::http::Server;
use crate::tunnel::Proxy;

/// The directory where Kubernetes mounts a pod's service account.
const SERVICE_ACCOUNT_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// How this node authenticates to the API server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Credential {
    /// No `Authorization` header. The client is anonymous, or is identified by its certificate.
    None,
    /// A fixed bearer token.
    Token(Secret),
    /// A file with a bearer token, which is replaced from time to time.
    TokenFile(PathBuf),
    /// The value of an `Authorization: Basic` header.
    Basic(Secret),
}

/// One API server, and how to speak to it.
#[derive(Debug, Clone)]
pub struct Access {
    /// `https://host:port`.
    pub server: String,
    /// How this node authenticates.
    pub credential: Credential,
    pub(super) tls: Arc<Tls>,
    /// The name in the server's certificate, if it differs from the URL's host.
    certified_as: Option<String>,
    /// The proxy to tunnel through, if any.
    proxy: Option<Proxy>,
}

impl Access {
    /// Creates the HTTP client for the server, without connecting.
    ///
    /// # Errors
    /// Fails if the server's URL is invalid.
    pub(super) fn connection(&self) -> anyhow::Result<Server> {
        let mut server = Server::new(&self.server, 443, &self.tls)?;
        if let Some(name) = &self.certified_as {
            server = server.certified_as(name);
        }
        if let Some(proxy) = &self.proxy {
            server = server.behind(proxy.clone());
        }
        Ok(server)
    }

    /// Creates an access that uses the token in the file `token` and trusts the CA file `authority`.
    ///
    /// # Errors
    /// Fails if the CA file cannot be read.
    pub fn with_token_file(server: &str, token: &Path, authority: &Path) -> anyhow::Result<Self> {
        Ok(Access {
            server: server.to_owned(),
            credential: Credential::TokenFile(token.to_owned()),
            tls: Tls::new(Trust::Authorities(authority.into()), None)?,
            certified_as: None,
            proxy: None,
        })
    }

    /// Replaces the credential with a fixed bearer token.
    #[must_use]
    pub fn with_token(self, token: &str) -> Self {
        Access {
            credential: Credential::Token(token.into()),
            ..self
        }
    }

    /// Finds the access from the environment. It tries the pod's service account, then `$KUBECONFIG`, then `~/.kube/config`. From a kubeconfig it
    /// uses `context`, or else the current context.
    ///
    /// # Errors
    /// Fails if there is neither a service account nor a kubeconfig, or if the one found cannot be used. The message names it.
    pub fn find(
        environment: &dyn Environment,
        cacert: Option<&Path>,
        context: &str,
    ) -> anyhow::Result<Self> {
        let variables = environment.variables();
        let given = |name: &str| variables.get(name).filter(|value| !value.is_empty());
        if let (Some(host), Some(port)) = (
            given("KUBERNETES_SERVICE_HOST"),
            given("KUBERNETES_SERVICE_PORT"),
        ) {
            let host = if host.contains(':') {
                format!("[{host}]")
            } else {
                host.clone()
            };
            let authority = cacert.map_or_else(
                || Path::new(SERVICE_ACCOUNT_DIR).join("ca.crt"),
                PathBuf::from,
            );
            let token = Path::new(SERVICE_ACCOUNT_DIR).join("token");
            return Self::with_token_file(&format!("https://{host}:{port}"), &token, &authority)
                .context("kubernetes: the service account of this pod cannot be used");
        }
        let files: Vec<PathBuf> = match (given("KUBECONFIG"), given("HOME")) {
            (Some(files), _) => files.split(':').map(PathBuf::from).collect(),
            (None, Some(home)) => vec![Path::new(home).join(".kube/config")],
            (None, None) => bail!(
                "kubernetes: not running in a pod (KUBERNETES_SERVICE_HOST is not set), and there is no KUBECONFIG"
            ),
        };
        let config = merged(environment, &files)?;
        let names: Vec<String> = files.iter().map(|it| it.display().to_string()).collect();
        Self::of_kubeconfig(&config, context, cacert)
            .with_context(|| format!("kubernetes: {}", names.join(", ")))
    }

    fn of_kubeconfig(config: &Value, context: &str, cacert: Option<&Path>) -> anyhow::Result<Self> {
        let wanted = item(&config["contexts"], context)
            .or_else(|| item(&config["contexts"], config["current-context"].as_str()?))
            .context("has neither the context of kubernetes.context nor a current one")?;
        let context = &wanted["context"];
        let part = |list: &str, kind: &str| -> anyhow::Result<&Value> {
            let name = context[kind].as_str().unwrap_or_default();
            let found = item(&config[list], name);
            Ok(&found.with_context(|| format!("has no {kind} {name:?}"))?[kind])
        };
        let (cluster, user) = (part("clusters", "cluster")?, part("users", "user")?);
        let server = cluster["server"]
            .as_str()
            .context("the cluster names no server")?;
        let pem = |of: &Value, name: &str| -> anyhow::Result<Option<Pem>> {
            if let Some(data) = of[format!("{name}-data")].as_str() {
                let text = STANDARD.decode(data.trim());
                return Ok(Some(Pem::Text(
                    text.with_context(|| format!("{name}-data is not base64"))?,
                )));
            }
            Ok(of[name].as_str().map(|path| Pem::File(path.into())))
        };
        let authority = match cacert {
            Some(path) => Some(Pem::File(path.to_owned())),
            None => pem(cluster, "certificate-authority")?,
        };
        let trust = match authority {
            _ if cluster["insecure-skip-tls-verify"] == true => Trust::Anybody,
            Some(pem) => Trust::Authorities(pem),
            None => Trust::System,
        };
        let identity = match (pem(user, "client-certificate")?, pem(user, "client-key")?) {
            (Some(certificate), Some(key)) => Some(Identity::new(certificate, key, None)),
            (None, None) => None,
            (Some(_), None) => bail!("the user has a client-certificate and no client-key"),
            (None, Some(_)) => bail!("the user has a client-key and no client-certificate"),
        };
        let credential = match user {
            _ if user["token"].is_string() => {
                Credential::Token(user["token"].as_str().unwrap_or_default().into())
            }
            _ if user["tokenFile"].is_string() => {
                Credential::TokenFile(user["tokenFile"].as_str().unwrap_or_default().into())
            }
            _ if user["username"].is_string() => {
                let text = |name: &str| user[name].as_str().unwrap_or_default();
                let pair = format!("{}:{}", text("username"), text("password"));
                Credential::Basic(STANDARD.encode(pair).into())
            }
            _ if identity.is_some() => Credential::None,
            _ if user["exec"].is_object() => {
                bail!("the user's credentials come from a program (exec), which is not supported")
            }
            _ => Credential::None,
        };
        Ok(Access {
            server: server.to_owned(),
            credential,
            tls: Tls::new(trust, identity)?,
            certified_as: cluster["tls-server-name"].as_str().map(str::to_owned),
            proxy: cluster["proxy-url"]
                .as_str()
                .filter(|url| !url.is_empty())
                .map(|url| Proxy::of(url).with_context(|| format!("proxy-url {url:?}")))
                .transpose()?,
        })
    }
}

/// Settings of a kubeconfig that name files.
const KUBECONFIG_FILE_KEYS: [&str; 4] = [
    "certificate-authority",
    "client-certificate",
    "client-key",
    "tokenFile",
];

/// Merges kubeconfigs as kubectl does: for each name the first file's item wins, and paths are relative to their file. Missing files are ignored
/// unless all are missing.
fn merged(environment: &dyn Environment, files: &[PathBuf]) -> anyhow::Result<Value> {
    let mut all = json!({ "contexts": [], "clusters": [], "users": [] });
    let (mut found, mut missing) = (false, None);
    for file in files.iter().filter(|file| !file.as_os_str().is_empty()) {
        let text = match environment.read(file) {
            Ok(text) => text,
            Err(error) if error.kind() == ErrorKind::NotFound => {
                missing = missing.or(Some((file, error)));
                continue;
            }
            Err(error) => return Err(unreadable(file, error)),
        };
        found = true;
        let config = yaml::parse(&text)
            .map_err(|error| anyhow::anyhow!("{}", error.reason))
            .with_context(|| format!("kubernetes: {}", file.display()))?;
        for (list, kind) in [
            ("contexts", "context"),
            ("clusters", "cluster"),
            ("users", "user"),
        ] {
            let mut items = config[list].as_array().cloned().unwrap_or_default();
            for item in &mut items {
                for name in KUBECONFIG_FILE_KEYS {
                    if let Some(path) = item[kind][name].as_str() {
                        let path = file.parent().unwrap_or(Path::new("/")).join(path);
                        item[kind][name] = path.to_string_lossy().into();
                    }
                }
            }
            if let Some(all) = all[list].as_array_mut() {
                all.extend(items);
            }
        }
        let current = &config["current-context"];
        if all["current-context"].is_null() && current.as_str().is_some_and(|it| !it.is_empty()) {
            all["current-context"] = current.clone();
        }
    }
    match missing {
        Some((file, error)) if !found => Err(unreadable(file, error)),
        _ => Ok(all),
    }
}

fn unreadable(file: &Path, error: std::io::Error) -> anyhow::Error {
    anyhow::Error::from(error).context(format!(
        "kubernetes: not running in a pod (KUBERNETES_SERVICE_HOST is not set), and {} cannot be read",
        file.display()
    ))
}

/// The item of a kubeconfig's list with this name.
fn item<'a>(list: &'a Value, name: &str) -> Option<&'a Value> {
    list.as_array()?.iter().find(|item| item["name"] == name)
}

#[cfg(test)]
mod tests {
    use howdah_config::FakeEnvironment;

    use super::*;

    const CONFIG: &str = "
apiVersion: v1
kind: Config
current-context: here
contexts:
- {name: here, context: {cluster: one, user: me}}
- {name: there, context: {cluster: two, user: somebody}}
clusters:
- {name: one, cluster: {server: 'https://one:6443', insecure-skip-tls-verify: true}}
- {name: two, cluster: {server: 'https://two:6443', insecure-skip-tls-verify: true}}
users:
- {name: me, user: {token: secret}}
- {name: somebody, user: {username: a, password: b}}
";

    /// Finds the access with these files, all of which are listed in `$KUBECONFIG`.
    fn found(files: &[(&str, &str)], context: &str) -> anyhow::Result<Access> {
        let names: Vec<&str> = files.iter().map(|(name, _)| *name).collect();
        let mut environment = FakeEnvironment::new(&[("KUBECONFIG", &names.join(":"))]);
        environment.files = files
            .iter()
            .filter(|(_, text)| !text.is_empty())
            .map(|(name, text)| ((*name).into(), (*text).to_owned()))
            .collect();
        Access::find(&environment, None, context)
    }

    fn of(context: &str) -> anyhow::Result<Access> {
        found(&[("/home/me/.kube/config", CONFIG)], context)
    }

    #[test]
    fn several_files_are_one_and_the_first_counts() {
        let other = "
contexts:
- {name: here, context: {cluster: three, user: me}}
clusters:
- {name: three, cluster: {server: 'https://three', insecure-skip-tls-verify: true}}
users:
- {name: me, user: {tokenFile: token}}
";
        // A missing file is not an error, unless all are missing.
        let files = [("/gone", ""), ("/a/b", other), ("/c", CONFIG)];
        let access = found(&files, "here").unwrap();
        assert_eq!(access.server, "https://three");
        assert_eq!(access.credential, Credential::TokenFile("/a/token".into()));
        let current = found(&files, "").unwrap();
        assert_eq!(current.server, "https://three", "by the last file's word");
        assert_eq!(found(&files, "there").unwrap().server, "https://two:6443");
        let none = found(&[("/gone", ""), ("/too", "")], "here").unwrap_err();
        assert!(format!("{none:#}").contains("/gone cannot be read"));
    }

    #[test]
    fn a_server_may_have_another_name_and_a_proxy_in_front() {
        let with = |what: &str| {
            let text = CONFIG.replacen("insecure", &format!("{what}, insecure"), 1);
            found(&[("/x", &text)], "here")
        };
        let access = with("tls-server-name: kubernetes, proxy-url: 'http://proxy:3128'").unwrap();
        assert_eq!(access.certified_as.as_deref(), Some("kubernetes"));
        assert_eq!(access.proxy, Proxy::of("http://proxy:3128").ok());
        let error = with("proxy-url: 'socks5://proxy'").unwrap_err();
        assert!(format!("{error:#}").contains("proxy-url \"socks5://proxy\""));
    }

    #[test]
    fn the_named_context_counts_before_the_current_one() {
        let there = of("there").unwrap();
        assert_eq!(there.server, "https://two:6443");
        assert_eq!(there.credential, Credential::Basic("YTpi".into()));
        let here = of("kind-kind").unwrap();
        assert_eq!(here.server, "https://one:6443");
        assert_eq!(here.credential, Credential::Token("secret".into()));
    }

    #[test]
    fn half_an_identity_and_an_empty_authority_are_named() {
        for (what, by, why) in [
            (
                "token: secret",
                "client-certificate: me.pem",
                "no client-key",
            ),
            (
                "token: secret",
                "client-key: me.pem",
                "no client-certificate",
            ),
            ("token: secret", "exec: {command: login}", "not supported"),
            (
                "insecure-skip-tls-verify: true",
                "certificate-authority-data: ''",
                "no certificate in it",
            ),
            (
                "insecure-skip-tls-verify: true",
                "certificate-authority-data: '!'",
                "is not base64",
            ),
        ] {
            let broken = CONFIG.replacen(what, by, 1);
            let error = found(&[("/x", &broken)], "here").unwrap_err();
            assert!(format!("{error:#}").contains(why), "{by}: {error:#}");
        }
    }

    #[test]
    fn what_is_missing_is_named() {
        let nowhere = Access::find(&FakeEnvironment::default(), None, "x").unwrap_err();
        assert!(format!("{nowhere:#}").contains("KUBECONFIG"), "{nowhere:#}");
        let broken = CONFIG.replace("cluster: one, user: me", "cluster: none, user: me");
        let error = found(&[("/x", &broken)], "here").unwrap_err();
        assert!(
            format!("{error:#}").contains("no cluster \"none\""),
            "{error:#}"
        );
    }
}
