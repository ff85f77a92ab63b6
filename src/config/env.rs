//! The only reader of the environment. It reads `PATRONI_*` according to the table in `variables`, and facts about the host.
//!
//! Reads everything, then reports all faults together. Never changes the environment: child processes get the part of it that [`inherited`] returns.

mod children;
mod syntax;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::net::{IpAddr, ToSocketAddrs, UdpSocket};
use std::path::{Path, PathBuf};

use serde_json::{Map, Value};

use super::store_table::STORE_SECTIONS;
use super::variables::{self, Kind, PARAMETER_PREFIX, Variable};
use super::{Fault, names, other_images, text, value, yaml};
pub use children::{ChildKind, inherited, is_for_libpq, libpq_variables_of_server};
pub use syntax::dict;
use syntax::parse;

/// The configuration's access to variables, files and facts about the host. Tests use [`FakeEnvironment`].
pub trait Environment {
    /// All variables of the process. Invalid UTF-8 is replaced with U+FFFD.
    fn variables(&self) -> BTreeMap<String, String>;
    /// The contents of a file.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    fn bytes(&self, path: &Path) -> std::io::Result<Vec<u8>>;
    /// The text of a file.
    ///
    /// # Errors
    /// Fails if the file cannot be read or is not text.
    fn read(&self, path: &Path) -> std::io::Result<String> {
        text::decode(self.bytes(path)?)
    }
    /// Whether this path is on an in-memory file system, whose contents are lost at the container's next start.
    fn is_in_memory(&self, _path: &Path) -> bool {
        false
    }
    /// If this data directory lies in an unnamed volume, the empty volumes that the user has mounted beside it, below [`VOLUME`].
    fn empty_volumes_beside(&self, _data_dir: &Path) -> Vec<PathBuf> {
        Vec::new()
    }
    /// Whether files can be made in this directory.
    fn may_write(&self, _directory: &Path) -> bool {
        true
    }
    /// Whether this host name or address belongs to one of this host's interfaces.
    fn has_address_of(&self, host: &str) -> bool {
        host.parse()
            .ok()
            .is_some_and(|address| Some(address) == self.host_address())
    }
    /// Whether the first of these names that leads anywhere does so only over IPv6.
    fn needs_ipv6(&self, _hosts: Vec<String>) -> bool {
        false
    }
    fn host_name(&self) -> Option<String>;
    /// An address of this host that others can reach, IPv4 preferred.
    fn host_address(&self) -> Option<IpAddr>;
    /// Where `PATH` finds PostgreSQL's server, else the newest of `/usr/lib/postgresql/*/bin`.
    fn postgres_bin_dir(&self) -> Option<PathBuf>;
}

/// The sections with declared roles and databases, whose variables may be faulty without keeping a member from starting.
const DECLARED_LISTS: [&str; 2] = ["roles", "databases"];
pub(super) const NOT_A_LIST: &str = "is not a map of names, such as {shop: {…}, reports: {…}}";

const LOOKUP_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(2);

/// The image's volume.
pub const VOLUME: &str = "/var/lib/postgresql";
/// The default data directory.
pub(super) const DATA_DIR: &str = "/var/lib/postgresql/data";

/// Whether this is the data directory that the image `postgres` uses from PostgreSQL 18 on.
#[must_use]
pub fn is_official_data_dir(path: &Path) -> bool {
    let below = path.strip_prefix(VOLUME).ok().and_then(Path::to_str);
    let major = below.and_then(|below| below.strip_suffix("/docker"));
    major.is_some_and(|major| major.parse::<u32>().is_ok())
}

/// The value of `PGDATA`. If that is the default of Howdah's image and holds no data, returns the data directory of the image `postgres` instead, if
/// a volume or mount provides one.
#[must_use]
pub fn pgdata(environment: &dyn Environment) -> Option<String> {
    let mut variables = environment.variables();
    let given = variables.remove("PGDATA").filter(|text| !text.is_empty());
    let major = variables.remove("PG_MAJOR").unwrap_or_default();
    let exists = |path: &str| match environment.bytes(Path::new(path)) {
        Ok(_) => true,
        Err(error) => error.kind() == std::io::ErrorKind::IsADirectory,
    };
    let official = format!("{VOLUME}/{major}/docker");
    // That image's data directory would lie in a volume at `/var/lib/postgresql/18`, and ours beside it.
    let has_volume_above = || {
        let volumes = environment.empty_volumes_beside(Path::new(DATA_DIR));
        volumes.contains(&Path::new(VOLUME).join(&major)) && !exists(&format!("{DATA_DIR}.lock"))
    };
    let is_official = variables.contains_key(super::IN_CONTAINER)
        && given.as_deref() == Some(DATA_DIR)
        && is_official_data_dir(Path::new(&official))
        && !exists(&format!("{DATA_DIR}/PG_VERSION"))
        && (exists(&official) || has_volume_above());
    if is_official { Some(official) } else { given }
}

#[derive(Debug, Clone, Copy, Default)]
pub struct ProcessEnvironment;

impl Environment for ProcessEnvironment {
    fn variables(&self) -> BTreeMap<String, String> {
        let text = |bytes: OsString| bytes.to_string_lossy().into_owned();
        std::env::vars_os()
            .map(|(name, value)| (text(name), text(value)))
            .collect()
    }

    fn bytes(&self, path: &Path) -> std::io::Result<Vec<u8>> {
        std::fs::read(path)
    }

    fn is_in_memory(&self, path: &Path) -> bool {
        // 0x01021994 is the kernel's `TMPFS_MAGIC`.
        let nearest = path
            .ancestors()
            .find_map(|path| rustix::fs::statfs(path).ok());
        nearest.is_some_and(|found| found.f_type == 0x0102_1994)
    }

    fn empty_volumes_beside(&self, data_dir: &Path) -> Vec<PathBuf> {
        // A first start in the layout of the image `postgres` makes `docker.lock` before `docker`, and must make the same choice if it is repeated.
        // Hidden files are such as `.gitkeep`.
        let is_no_content = |name: &str| {
            name == "lost+found" || name.starts_with("docker.") || name.starts_with('.')
        };
        let mut volumes = howdah_support::mounts::volumes_beside(data_dir, Path::new(VOLUME));
        volumes.retain(|volume| {
            let mut entries = std::fs::read_dir(volume).into_iter().flatten().flatten();
            volume.is_dir() && entries.all(|it| is_no_content(&it.file_name().to_string_lossy()))
        });
        volumes
    }

    fn may_write(&self, directory: &Path) -> bool {
        let access = rustix::fs::Access::WRITE_OK | rustix::fs::Access::EXEC_OK;
        rustix::fs::access(directory, access).is_ok()
    }

    fn has_address_of(&self, host: &str) -> bool {
        let addresses = (host, 0).to_socket_addrs();
        addresses
            .into_iter()
            .flatten()
            .any(|address| UdpSocket::bind(address).is_ok())
    }

    fn needs_ipv6(&self, hosts: Vec<String>) -> bool {
        let own = howdah_support::listen::own_addresses().unwrap_or_default();
        let has_ipv6 = own.iter().any(IpAddr::is_ipv6);
        if !has_ipv6 || !own.iter().any(IpAddr::is_ipv4) {
            return has_ipv6;
        }
        let only_ipv6 = |host: String| {
            // Debian gives a host's own name a loopback address, and a link's addresses are of no use either.
            let found = (host, 0).to_socket_addrs().ok()?.map(|it| it.ip());
            let found = found.filter(|it| {
                !it.is_loopback() && !matches!(it, IpAddr::V6(it) if it.is_unicast_link_local())
            });
            found.map(|it| it.is_ipv6()).min()
        };
        // Every command reads the configuration, and none may hang with a name server.
        let (sender, answer) = std::sync::mpsc::channel();
        let asking = std::thread::Builder::new()
            .spawn(move || sender.send(hosts.into_iter().find_map(only_ipv6)));
        asking.is_ok() && answer.recv_timeout(LOOKUP_TIMEOUT) == Ok(Some(true))
    }

    fn host_name(&self) -> Option<String> {
        let name = rustix::system::uname()
            .nodename()
            .to_string_lossy()
            .into_owned();
        (!name.is_empty()).then_some(name)
    }

    fn host_address(&self) -> Option<IpAddr> {
        let usable = |ip: &IpAddr| !ip.is_loopback() && !ip.is_unspecified();
        let mut found: Vec<IpAddr> = self
            .host_name()
            .and_then(|name| (name.as_str(), 0).to_socket_addrs().ok())
            .map(|addresses| {
                addresses
                    .map(|address| address.ip())
                    .filter(usable)
                    .collect()
            })
            .unwrap_or_default();
        found.sort_by_key(|ip| !ip.is_ipv4());
        // Fall back to the source address of an outgoing packet. Nothing is sent.
        found.into_iter().next().or_else(|| {
            let socket = UdpSocket::bind(("0.0.0.0", 0)).ok()?;
            socket.connect(("10.255.255.255", 9)).ok()?;
            Some(socket.local_addr().ok()?.ip()).filter(usable)
        })
    }

    fn postgres_bin_dir(&self) -> Option<PathBuf> {
        programs(search_path(), Path::new("/usr/lib/postgresql"))
    }
}

/// The directories on this host that contain the `postgres` binary.
pub fn postgres_dirs() -> Vec<PathBuf> {
    let packaged = ["/usr/lib/postgresql", "/usr"]
        .into_iter()
        .flat_map(|place| {
            let entries = std::fs::read_dir(place).into_iter().flatten();
            entries.filter_map(|entry| Some(entry.ok()?.path().join("bin")))
        });
    let dirs: BTreeSet<PathBuf> = (search_path().into_iter().chain(packaged))
        .filter(|dir| dir.join("postgres").exists())
        .collect();
    dirs.into_iter().collect()
}

fn programs(path: Vec<PathBuf>, versions: &Path) -> Option<PathBuf> {
    let has_server = |directory: &PathBuf| directory.join("postgres").exists();
    if let Some(chosen) = path.into_iter().find(has_server) {
        return Some(chosen);
    }
    (std::fs::read_dir(versions).ok()?)
        .filter_map(|entry| {
            let entry = entry.ok()?;
            let version: u32 = entry.file_name().to_str()?.parse().ok()?;
            Some((version, entry.path().join("bin")))
        })
        .filter(|(_, directory)| has_server(directory))
        .max()
        .map(|(_, directory)| directory)
}

/// An environment made of maps, for tests and the simulator.
#[derive(Debug, Clone, Default)]
pub struct FakeEnvironment {
    pub variables: BTreeMap<String, String>,
    /// The contents of the files that this environment has, by path.
    pub files: BTreeMap<PathBuf, String>,
    /// The host's name, if it matters.
    pub host: Option<String>,
}

impl FakeEnvironment {
    #[must_use]
    pub fn new(variables: &[(&str, &str)]) -> Self {
        let variables = variables
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
            .collect();
        FakeEnvironment {
            variables,
            ..FakeEnvironment::default()
        }
    }
}

impl Environment for FakeEnvironment {
    fn variables(&self) -> BTreeMap<String, String> {
        self.variables.clone()
    }

    fn bytes(&self, path: &Path) -> std::io::Result<Vec<u8>> {
        let text = self.files.get(path).cloned();
        text.map(String::into_bytes)
            .ok_or_else(|| std::io::Error::from(std::io::ErrorKind::NotFound))
    }

    fn host_name(&self) -> Option<String> {
        Some(self.host.clone().unwrap_or_else(|| "host1".to_owned()))
    }

    fn host_address(&self) -> Option<IpAddr> {
        Some(IpAddr::from([10, 0, 0, 1]))
    }

    fn postgres_bin_dir(&self) -> Option<PathBuf> {
        Some(PathBuf::from("/usr/lib/postgresql/17/bin"))
    }
}

/// The directories of `PATH`.
pub fn search_path() -> Vec<PathBuf> {
    std::env::var_os("PATH")
        .map(|path| std::env::split_paths(&path).collect())
        .unwrap_or_default()
}

/// The result of reading the `PATRONI_*` variables.
#[derive(Clone, Default)]
pub(crate) struct ParsedEnvironment {
    /// `PATRONI_CONFIGURATION`, parsed.
    pub document: Option<Map<String, Value>>,
    /// How the keys of `document` were written.
    pub document_keys: Vec<yaml::Written>,
    /// The settings from all variables other than `PATRONI_CONFIGURATION`.
    pub settings: Map<String, Value>,
    /// Which variable set which key.
    pub origins: BTreeMap<String, String>,
    /// The keys whose variables are invalid and already reported as faults. The empty key stands for all keys.
    pub broken: BTreeSet<String>,
    /// How the keys of the declared roles and databases were written.
    pub list_keys: Vec<yaml::Written>,
    /// For each declared list that is in a file, the name of its variable and the file's path.
    list_files: BTreeMap<String, (String, String)>,
    /// Why the variable of a declared list cannot be read. A member starts nevertheless.
    pub unreadable: BTreeMap<String, Fault>,
    /// Warnings about variables that are in use.
    pub warnings: Vec<String>,
    /// Unknown variables. They are warnings, but are listed with the faults if there are any, because they may be the cause.
    pub ignored: Vec<Fault>,
    /// Variables of other images.
    pub foreign: Vec<Fault>,
    /// See [`other_images::sign_of_peers`].
    pub sign_of_peers: Option<String>,
    /// An unknown variable that seems meant for a store. If there is one, no store is chosen by default.
    pub misspelt_store: Option<String>,
}

impl ParsedEnvironment {
    /// Reads the files of the declared lists again.
    pub(crate) fn read_lists_again(&mut self) {
        for (section, (name, path)) in self.list_files.clone() {
            let prefix = format!("{section}.");
            self.list_keys.retain(|it| !it.key.starts_with(&prefix));
            self.settings.shift_remove(&section);
            self.unreadable.remove(&section);
            let taken = text_of(&name, None, Some(path), &ProcessEnvironment);
            if let Err(fault) = taken.and_then(|it| self.take_list(&section, it)) {
                self.unreadable.insert(section, fault);
            }
        }
    }

    /// Parses the variable of a declared list, given as its name and its text.
    fn take_list(&mut self, section: &str, given: Option<(String, String)>) -> Result<(), Fault> {
        let Some((name, text)) = given else {
            return Ok(());
        };
        let (list, keys) = syntax::names(&text).map_err(|reason| Fault::new(&name, reason))?;
        self.list_keys
            .extend(keys.into_iter().map(|it| yaml::Written {
                key: format!("{section}.{}", it.key),
                ..it
            }));
        self.origins.insert(section.to_owned(), name);
        self.settings.insert(section.to_owned(), list.into());
        Ok(())
    }
}

/// Where the image's server has its socket if the usual directory cannot be written. A link there leads to it (docker/Dockerfile).
pub const SPARE_SOCKET_DIR: &str = "/dev/shm/postgresql";

/// Reads all `PATRONI_*` variables; an empty value counts as not set.
pub(crate) fn read(environment: &dyn Environment, faults: &mut Vec<Fault>) -> ParsedEnvironment {
    let mut given = environment.variables();
    let mut reading = ParsedEnvironment {
        foreign: other_images::find(&given),
        sign_of_peers: other_images::sign_of_peers(&given),
        ..ParsedEnvironment::default()
    };
    for name in ["POSTGRES_PASSWORD", "POSTGRES_USER", "POSTGRES_DB"] {
        reading
            .warnings
            .extend(given.get(name).and_then(|text| surplus_warning(name, text)));
    }
    given.retain(|name, text| is_setting(name, text));
    for row in variables::table() {
        let file = given.get(&format!("{}_FILE", row.name));
        let file = file.filter(|_| !given.contains_key(&row.name)).cloned();
        let taken = take(row, &mut given, environment);
        if DECLARED_LISTS.contains(&row.key.as_str()) {
            let file = file.map(|path| (row.key.clone(), (row.name.clone(), path)));
            reading.list_files.extend(file);
            if let Err(fault) = taken.and_then(|it| reading.take_list(&row.key, it)) {
                reading.unreadable.insert(row.key.clone(), fault);
            }
            continue;
        }
        let (name, text) = match taken {
            Ok(None) => continue,
            Ok(Some(found)) => found,
            Err(fault) => {
                faults.push(fault);
                reading.broken.insert(row.key.clone());
                continue;
            }
        };
        // The proper name takes precedence over an alias, and comes first in the table.
        if row.alias.is_some() && reading.origins.contains_key(&row.key) {
            continue;
        }
        // A cluster's secret may have quotes and comments.
        let is_literal = row.key != "secret";
        let quoted = is_literal && in_quotes(&text);
        match parse(row.kind, &text) {
            Ok(value) => {
                if row.kind == Kind::Text && is_literal {
                    reading.warnings.extend(surplus_warning(&name, &text));
                }
                // A list of one item may well be quoted.
                if quoted && (row.kind != Kind::List || text.contains(',')) {
                    reading
                        .warnings
                        .push(format!("{name}: {QUOTED_VALUE_HINT}"));
                }
                match value {
                    Value::Object(document) if row.key.is_empty() => {
                        reading.document = Some(document);
                        reading.document_keys = yaml::parse_with_keys(&text)
                            .map(|(_, keys)| keys)
                            .unwrap_or_default();
                    }
                    value => {
                        reading.origins.insert(row.key.clone(), name);
                        put(&mut reading.settings, &row.key, value);
                    }
                }
            }
            Err(reason) => {
                let reason = if row.secret { hide(&reason) } else { reason };
                let hint = if quoted {
                    format!("; {QUOTED_VALUE_HINT}")
                } else {
                    String::new()
                };
                faults.push(Fault::new(&name, reason + &hint));
                reading.warnings.extend(surplus_warning(&name, &text));
                reading.broken.insert(row.key.clone());
            }
        }
    }
    for (name, text) in &given {
        let parameter = name
            .strip_prefix(PARAMETER_PREFIX)
            .unwrap_or_default()
            .to_lowercase()
            .replace("__", ".");
        if !parameter.is_empty() {
            let key = "bootstrap.dcs.postgresql.parameters";
            // This one is meant to end with a space.
            if parameter != "log_line_prefix" {
                reading.warnings.extend(surplus_warning(name, text));
            }
            if in_quotes(text) {
                reading
                    .warnings
                    .push(format!("{name}: {QUOTED_VALUE_HINT}"));
            }
            at(&mut reading.settings, key).insert(parameter.clone(), Value::String(text.clone()));
            reading
                .origins
                .insert(format!("{key}.{parameter}"), name.clone());
        }
    }
    given.retain(|name, _| {
        !name.starts_with(PARAMETER_PREFIX) || name.len() == PARAMETER_PREFIX.len()
    });
    for name in given.into_keys() {
        unknown(&name, &mut reading);
    }
    reading
}

/// Removes a variable and its `_FILE` form from `given`. Returns the name that was used, and the value.
fn take(
    row: &Variable,
    given: &mut BTreeMap<String, String>,
    environment: &dyn Environment,
) -> Result<Option<(String, String)>, Fault> {
    let plain = given.remove(&row.name);
    let file = row
        .secret
        .then(|| given.remove(&format!("{}_FILE", row.name)))
        .flatten();
    text_of(&row.name, plain, file, environment)
}

/// A file's text without its final line ending.
pub(super) fn line_of(text: &str) -> &str {
    let line = text.strip_suffix('\n').unwrap_or(text);
    line.strip_suffix('\r').unwrap_or(line)
}

/// A variable's value, given directly or in the file that its `_FILE` form names. Returns the name that was used, and the value.
pub(super) fn text_of(
    name: &str,
    plain: Option<String>,
    file: Option<String>,
    environment: &dyn Environment,
) -> Result<Option<(String, String)>, Fault> {
    let file_name = format!("{name}_FILE");
    let (name, text) = match (plain, file) {
        (None, None) => return Ok(None),
        (Some(_), Some(_)) => {
            let reason = format!("is given twice: also as {file_name}; remove one of them");
            return Err(Fault::new(name, reason));
        }
        (Some(text), None) => (name.to_owned(), text),
        (None, Some(path)) => match environment.read(Path::new(&path)) {
            Ok(text) => (file_name, line_of(&text).to_owned()),
            Err(error) => {
                return Err(Fault::new(&file_name, unreadable(&path, &error)));
            }
        },
    };
    if text.contains(char::REPLACEMENT_CHARACTER) {
        return Err(Fault::new(&name, "is not UTF-8"));
    }
    Ok(Some((name, text)))
}

/// Why a secret's file cannot be read. A file that root has made is usually closed to the user that runs a container.
pub(super) fn unreadable(path: &str, error: &std::io::Error) -> String {
    let user = rustix::process::geteuid().as_raw();
    match error.kind() {
        std::io::ErrorKind::PermissionDenied => format!(
            "cannot read {path}: {error}; this program runs as user {user}, so give the file to that user with `chown {user} FILE`, on the host if it is mounted"
        ),
        _ if in_quotes(path) => format!("cannot read {path}: {error}; {QUOTED_VALUE_HINT}"),
        _ => {
            let text = format!("cannot read {path}: {error}");
            surplus_warning(&text, path).unwrap_or(text)
        }
    }
}

/// The hint for `NAME="value"` in an environment file, which keeps the quotes.
const QUOTED_VALUE_HINT: &str = "the quotes are part of the value; remove them where it is set (docker's --env-file takes lines as they are)";

/// The warning about a variable whose text looks as if it came from a line of an environment file with more on it than the value.
fn surplus_warning(name: &str, text: &str) -> Option<String> {
    let what = match text {
        _ if text.contains('\n') => return None,
        _ if text.contains(" #") || text.contains("\t#") => "what looks like a comment",
        _ if text.ends_with(char::is_whitespace) => "the white space at its end",
        _ if text.starts_with(char::is_whitespace) => "the white space at its start",
        _ => return None,
    };
    Some(format!(
        "{name}: {what} is part of the value (docker's --env-file takes lines as they are)"
    ))
}

/// Whether the whole text is enclosed in one pair of quotes.
fn in_quotes(text: &str) -> bool {
    ['"', '\''].iter().any(|quote| {
        let inner = text
            .trim()
            .strip_prefix(*quote)
            .and_then(|text| text.strip_suffix(*quote));
        inner.is_some_and(|inner| !inner.contains(*quote))
    })
}

fn is_setting(name: &str, text: &str) -> bool {
    name.starts_with("PATRONI_") && !text.is_empty() && !is_service_link(name, text)
}

/// Whether any of these variables is a `PATRONI_*` setting that says where a cluster is or how it runs. Those for its contents do not count.
pub fn has_settings(variables: &BTreeMap<String, String>) -> bool {
    const CONTENTS: [&str; 5] = [
        "PATRONI_DATABASES_FILE",
        "PATRONI_EXTENSIONS",
        "PATRONI_ROLES",
        "PATRONI_ROLES_FILE",
        "PATRONI_DATABASES",
    ];
    variables
        .iter()
        .any(|(name, text)| is_setting(name, text) && !CONTENTS.contains(&name.as_str()))
}

/// Removes the quoted value from a fault's reason, so that a secret is not shown.
fn hide(reason: &str) -> String {
    reason
        .split('"')
        .next()
        .unwrap_or_default()
        .trim_end_matches([' ', ':'])
        .to_owned()
        + " (the text is not shown)"
}

/// The map at a dotted path, which is created if it is missing.
fn at<'a>(map: &'a mut Map<String, Value>, path: &str) -> &'a mut Map<String, Value> {
    path.split('.').fold(map, section)
}

/// The map under one key. An empty one takes the place of any other value.
pub fn section<'a>(map: &'a mut Map<String, Value>, key: &str) -> &'a mut Map<String, Value> {
    let slot = map.entry(key).or_insert(Value::Null);
    if !slot.is_object() {
        *slot = Value::Object(Map::new());
    }
    slot.as_object_mut().expect("made an object above")
}

/// Sets one key. A map is merged into an existing map, which keeps what single variables have set before.
pub fn put(settings: &mut Map<String, Value>, key: &str, value: Value) {
    let (map, last) = match key.rsplit_once('.') {
        Some((parent, last)) => (at(settings, parent), last),
        None => (settings, key),
    };
    match (map.get_mut(last), value) {
        (Some(Value::Object(old)), Value::Object(new)) => {
            value::patch(old, &new);
        }
        (_, value) => {
            map.insert(last.to_owned(), value);
        }
    }
}

fn unknown(name: &str, reading: &mut ParsedEnvironment) {
    let known = variables::table().iter().flat_map(|row| {
        let file = row.secret.then(|| format!("{}_FILE", row.name));
        std::iter::once(row.name.clone()).chain(file)
    });
    let known: Vec<String> = known.collect();
    let mut words = name.split('_').skip(1);
    if (words.next()).is_some_and(|word| {
        STORE_SECTIONS
            .iter()
            .any(|store| names::are_similar(word, store))
    }) {
        reading.misspelt_store = Some(name.to_owned());
    }
    let reason = match names::closest_match(name, known.iter().map(String::as_str)) {
        Some(known) => format!("is not a known variable and is ignored; did you mean {known}?"),
        // Patroni before 4.0 created users from these; entry scripts still export them.
        None if name.ends_with("_PASSWORD") || name.ends_with("_OPTIONS") => {
            "is ignored: users are not created from the environment since Patroni 4.0".to_owned()
        }
        None => "is not a known variable and is ignored".to_owned(),
    };
    reading.ignored.push(Fault::new(name, reason));
}

/// Whether Kubernetes or an old Docker link exported this variable for a service called `patroni…`, such as `PATRONI_ETCD_PORT=tcp://…`.
fn is_service_link(name: &str, text: &str) -> bool {
    let has_numbered_port = ["_TCP", "_UDP"].iter().any(|protocol| {
        name.find(protocol).is_some_and(|end| {
            let number = name[..end].rsplit('_').next().unwrap_or_default();
            !number.is_empty() && number.bytes().all(|b| b.is_ascii_digit())
        })
    });
    let is_link =
        name.ends_with("_PORT") && (text.starts_with("tcp://") || text.starts_with("udp://"));
    is_link
        || has_numbered_port
        || name.ends_with("_SERVICE_HOST")
        || name.contains("_SERVICE_PORT")
}

/// The default of a row as a value.
pub fn preset(row: &Variable) -> Option<Value> {
    match row.preset {
        variables::DefaultValue::Is(text) => parse(row.kind, text).ok(),
        _ => None,
    }
}

/// The file in which OpenSSL looks for authorities.
pub fn certificate_bundle() -> String {
    use howdah_tls::system::BUNDLES;
    let found = BUNDLES
        .into_iter()
        .find(|it| std::path::Path::new(it).exists());
    let named = ProcessEnvironment.variables().remove("SSL_CERT_FILE");
    named.unwrap_or_else(|| found.unwrap_or(BUNDLES[0]).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn read_ok(variables: &[(&str, &str)]) -> ParsedEnvironment {
        let mut faults = Vec::new();
        let reading = read(&FakeEnvironment::new(variables), &mut faults);
        assert!(faults.is_empty(), "{faults:?}");
        reading
    }

    fn faults_of(environment: &FakeEnvironment) -> Vec<String> {
        let mut faults = Vec::new();
        read(environment, &mut faults);
        faults.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn every_default_in_the_table_parses() {
        for row in variables::table() {
            if matches!(row.preset, variables::DefaultValue::Is(_)) {
                assert!(preset(row).is_some(), "{}", row.name);
            }
        }
    }

    #[test]
    fn types() {
        let reading = read_ok(&[
            ("PATRONI_ETCD3_HOSTS", "h1:2379,'h2:2379'"),
            ("PATRONI_CONSUL_CHECKS", "[\"a\", b]"),
            ("PATRONI_KUBERNETES_LABELS", "app: patroni, tier: db"),
            ("PATRONI_LOG_MODE", "0644"),
            ("PATRONI_LOG_FORMAT", "%(message)s"),
            ("PATRONI_ZOOKEEPER_USE_SSL", "false"),
            ("PATRONI_RAFT_MIN_TIMEOUT", "0.5"),
            ("PATRONI_SYNCHRONOUS_MODE", "Quorum"),
            ("PATRONI_MEMBER_SLOTS_TTL", "1h"),
            (
                "PATRONI_POSTGRESQL_PG_HBA",
                "local all all trust\n\nhost all all all md5\n",
            ),
            ("PATRONI_POSTGRESQL_PARAMETERS", "max_connections: 200"),
            ("PATRONI_POSTGRESQL_PARAMETERS_WORK_MEM", "8MB"),
            (
                "PATRONI_POSTGRESQL_PARAMETERS_PG_STAT_STATEMENTS__MAX",
                "100",
            ),
            ("PATRONI_TAGS", "{zone: a, nofailover: false}"),
            ("PATRONI_TAGS_NOFAILOVER", "on"),
            ("PATRONI_NAME", "007"),
            ("PATRONI_LOG_DIR", ""),
        ]);
        assert_eq!(
            Value::Object(reading.settings),
            json!({
                "name": "007",
                "log": {"format": "%(message)s", "mode": 420},
                "postgresql": {"pg_hba": ["local all all trust", "host all all all md5"]},
                "bootstrap": {"dcs": {
                    "synchronous_mode": "quorum", "member_slots_ttl": "1h",
                    "postgresql": {"parameters": {"max_connections": 200, "work_mem": "8MB", "pg_stat_statements.max": "100"}},
                }},
                "tags": {"zone": "a", "nofailover": true},
                "raft": {"min_timeout": 0.5},
                "etcd3": {"hosts": ["h1:2379", "h2:2379"]},
                "consul": {"checks": ["a", "b"]},
                "zookeeper": {"use_ssl": false},
                "kubernetes": {"labels": {"app": "patroni", "tier": "db"}},
            })
        );
    }

    #[test]
    fn json_log_format_is_a_list() {
        let reading = read_ok(&[("PATRONI_LOG_FORMAT", "message, levelname: level")]);
        assert_eq!(
            reading.settings["log"]["format"],
            json!(["message", {"levelname": "level"}])
        );
    }

    #[test]
    fn faults_come_together_and_name_the_variable() {
        let faults = faults_of(&FakeEnvironment::new(&[
            ("PATRONI_TTL", "soon"),
            ("PATRONI_LOG_TYPE", "xml"),
            ("PATRONI_CTL_INSECURE", "perhaps"),
            ("PATRONI_ETCD_HOSTS", "[::1]:2379"),
        ]));
        assert_eq!(
            faults[..3],
            [
                "PATRONI_LOG_TYPE: \"xml\" is not one of plain, json",
                "PATRONI_CTL_INSECURE: \"perhaps\" is not a boolean (on, off, true, false, yes, no, 1, 0)",
                "PATRONI_TTL: \"soon\" is not an integer",
            ]
        );
        assert!(faults[3].starts_with("PATRONI_ETCD_HOSTS: "), "{faults:?}");
    }

    #[test]
    fn a_secret_that_is_closed_to_this_user_names_the_user() {
        let said = |kind: std::io::ErrorKind| unreadable("/secret", &kind.into());
        let advice = format!("`chown {} FILE`", rustix::process::geteuid().as_raw());
        assert!(said(std::io::ErrorKind::PermissionDenied).contains(&advice));
        assert!(!said(std::io::ErrorKind::NotFound).contains("chown"));
    }

    #[test]
    fn secrets_from_files() {
        let mut environment = FakeEnvironment::new(&[
            ("PATRONI_REPLICATION_PASSWORD_FILE", "/run/secrets/r"),
            ("PATRONI_SUPERUSER_PASSWORD_FILE", "/run/secrets/absent"),
            ("PATRONI_RAFT_PASSWORD_FILE", "/run/secrets/r"),
            ("PATRONI_RAFT_PASSWORD", "x"),
            // A URL may contain a secret.
            ("PATRONI_ETCD3_URL_FILE", "/run/secrets/url"),
        ]);
        environment
            .files
            .insert("/run/secrets/r".into(), "\u{feff}s3cret \r\n".to_owned());
        environment
            .files
            .insert("/run/secrets/url".into(), "http://u:p@e:1\n".to_owned());
        let mut faults = Vec::new();
        let reading = read(&environment, &mut faults);
        assert_eq!(
            reading.settings["postgresql"]["authentication"]["replication"]["password"],
            "s3cret "
        );
        assert_eq!(reading.settings["etcd3"]["url"], "http://u:p@e:1");
        assert_eq!(
            reading.origins["postgresql.authentication.replication.password"],
            "PATRONI_REPLICATION_PASSWORD_FILE"
        );
        let faults: Vec<String> = faults.iter().map(ToString::to_string).collect();
        assert_eq!(faults.len(), 2);
        assert!(
            faults[0]
                .starts_with("PATRONI_SUPERUSER_PASSWORD_FILE: cannot read /run/secrets/absent"),
            "{faults:?}"
        );
        assert!(
            faults[1].starts_with("PATRONI_RAFT_PASSWORD: is given twice"),
            "{faults:?}"
        );
    }

    /// `docker run --env-file` takes lines as they are, with quotes that a shell would take away.
    #[test]
    fn quotes_that_are_part_of_a_value_are_told() {
        let reading = read_ok(&[
            ("PATRONI_SCOPE", "\"orders\""),
            ("PATRONI_SUPERUSER_PASSWORD", "'secret'"),
            ("PATRONI_ETCD3_HOSTS", "\"h1:2379,h2:2379\""),
            ("PATRONI_KUBERNETES_LABELS", "'{app: orders}'"),
            // No warning for list items in YAML quotes, or for an unpaired quote.
            ("PATRONI_RAFT_PARTNER_ADDRS", "'h1:2222','h2:2222'"),
            ("PATRONI_CONSUL_CHECKS", "'a'"),
            ("PATRONI_REPLICATION_PASSWORD", "'tis"),
        ]);
        let names = reading
            .warnings
            .iter()
            .map(|warning| warning.split(": the quotes are").next());
        let names: BTreeSet<&str> = names.flatten().collect();
        let expected = [
            "ETCD3_HOSTS",
            "KUBERNETES_LABELS",
            "SCOPE",
            "SUPERUSER_PASSWORD",
        ];
        assert_eq!(
            names,
            expected
                .map(|name| format!("PATRONI_{name}"))
                .iter()
                .map(String::as_str)
                .collect()
        );
        let faults = faults_of(&FakeEnvironment::new(&[("PATRONI_TTL", "\"30\"")]));
        assert!(
            faults[0].contains("is not an integer; the quotes are part"),
            "{faults:?}"
        );
    }

    #[test]
    fn a_value_that_is_no_text_is_not_dropped() {
        let variables = [("PATRONI_SUPERUSER_PASSWORD", "gr\u{fffd}n")];
        let faults = faults_of(&FakeEnvironment::new(&variables));
        assert_eq!(faults, ["PATRONI_SUPERUSER_PASSWORD: is not UTF-8"]);
    }

    #[test]
    fn aliases_stand_behind_the_right_name() {
        assert_eq!(
            read_ok(&[("PATRONI_LOGLEVEL", "DEBUG")]).settings["log"]["level"],
            "DEBUG"
        );
        let both = read_ok(&[
            ("PATRONI_LOGLEVEL", "DEBUG"),
            ("PATRONI_LOG_LEVEL", "ERROR"),
        ]);
        assert_eq!(both.settings["log"]["level"], "ERROR");
    }

    #[test]
    fn unknown_names_are_warnings_with_the_nearest() {
        let reading = read_ok(&[
            ("PATRONI_REPLICATON_PASSWORD", "x"),
            ("PATRONI_ETCD3_HOST_S", "x"),
            ("PATRONI_admin_PASSWORD", "x"),
            ("PATRONI_COMPLETELY_DIFFERENT", "x"),
            ("PATRONI_DEMO_SERVICE_HOST", "10.0.0.1"),
            ("PATRONI_DEMO_PORT_8008_TCP_ADDR", "10.0.0.1"),
            ("PATRONI_ETCD_PORT", "tcp://10.0.0.1:2379"),
            ("HOME", "/"),
        ]);
        let ignored: Vec<_> = reading.ignored.iter().map(ToString::to_string).collect();
        assert_eq!(
            ignored,
            [
                "PATRONI_COMPLETELY_DIFFERENT: is not a known variable and is ignored",
                "PATRONI_ETCD3_HOST_S: is not a known variable and is ignored; did you mean PATRONI_ETCD3_HOSTS?",
                "PATRONI_REPLICATON_PASSWORD: is not a known variable and is ignored; did you mean PATRONI_REPLICATION_PASSWORD?",
                "PATRONI_admin_PASSWORD: is ignored: users are not created from the environment since Patroni 4.0",
            ]
        );
        assert_eq!(
            reading.misspelt_store.as_deref(),
            Some("PATRONI_ETCD3_HOST_S")
        );
    }

    /// A host may have several versions installed. As with Patroni, `PATH` selects one.
    #[test]
    fn the_path_chooses_the_version_before_its_number() {
        let root = tempfile::tempdir().unwrap();
        let directory = |version: &str| root.path().join(version).join("bin");
        for version in ["9", "15", "17", "scripts"] {
            std::fs::create_dir_all(directory(version)).unwrap();
            std::fs::write(directory(version).join("postgres"), "").unwrap();
        }
        std::fs::create_dir_all(directory("18")).unwrap();
        let found = |path: &[&str]| {
            let path = path.iter().map(|version| directory(version)).collect();
            programs(path, root.path()).unwrap()
        };
        assert_eq!(found(&["18", "15", "17"]), directory("15"));
        assert_eq!(found(&["18"]), directory("17"));
    }

    /// The data directory of the image `postgres` is found in a volume that the image has filled, or in a mount at that path.
    #[test]
    fn the_official_data_directory_is_found() {
        let variables = [
            ("PGDATA", DATA_DIR),
            ("PG_MAJOR", "18"),
            ("HOWDAH_CONTAINER", "yes"),
        ];
        let mut environment = FakeEnvironment::new(&variables);
        assert_eq!(pgdata(&environment).as_deref(), Some(DATA_DIR));
        let official = "/var/lib/postgresql/18/docker";
        environment.files.insert(official.into(), String::new());
        assert_eq!(pgdata(&environment).as_deref(), Some(official));
        let ours = Path::new(DATA_DIR).join("PG_VERSION");
        environment.files.insert(ours, String::new());
        assert_eq!(pgdata(&environment).as_deref(), Some(DATA_DIR));
        assert_eq!(crate::parent_of(Path::new(official)), Path::new(VOLUME));
    }
}
