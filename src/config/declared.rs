//! The sections `roles` and `databases`: what the cluster is to have (docs/roles.md).
//!
//! A faulty entry is no fault of the configuration, because it must not keep a member with data from starting. It is skipped and reported. No
//! message shows a value, or a key that may be the rest of a password without quotes.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use howdah_core::secret::Secret;
use serde_json::{Map, Value};

use super::reader::Reader;
use super::yaml::Written;
use super::{Application, Authentication, Fault, env, names, superusers, text, value};

/// The limit on the entries of each section.
pub(crate) const MAX_ENTRIES: usize = 2000;
/// PostgreSQL cuts a longer name short.
const MAX_NAME_BYTES: usize = 63;

/// The role that carries the cluster's record of what was applied.
pub const RECORD_ROLE: &str = "howdah_record";
const OWN_ROLES: [&str; 3] = [RECORD_ROLE, "howdah_pooler", "howdah_detacher"];
const LOADER_PREFIX: &str = "howdah_load_";
const OWN_DATABASES: [&str; 2] = ["howdah_pooler", "template0"];

const ROLE_KEYS: [&str; 6] = [
    "password",
    "password_file",
    "login",
    "createdb",
    "connection_limit",
    "member_of",
];
const DATABASE_KEYS: [&str; 5] = ["owner", "extensions", "locale", "icu_locale", "encoding"];

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Declared {
    pub roles: List<DeclaredRole>,
    pub databases: List<Database>,
    /// Why entries are skipped.
    pub faults: Vec<Fault>,
}

impl Declared {
    /// Whether there is no entry to apply.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.roles.entries.is_empty() && self.databases.entries.is_empty()
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct List<T> {
    pub entries: BTreeMap<String, T>,
    skipped: BTreeSet<String>,
    is_unreadable: bool,
}

impl<T> Default for List<T> {
    fn default() -> Self {
        List {
            entries: BTreeMap::new(),
            skipped: BTreeSet::new(),
            is_unreadable: false,
        }
    }
}

impl<T> List<T> {
    /// Whether the list is known not to have this name. A skipped entry has not left it.
    #[must_use]
    pub fn omits(&self, name: &str) -> bool {
        !self.is_unreadable && !self.entries.contains_key(name) && !self.skipped.contains(name)
    }
}

/// An attribute that is `None` gets its default in a new role, and stays as it is in an existing one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DeclaredRole {
    pub password: Option<Password>,
    pub login: Option<bool>,
    pub createdb: Option<bool>,
    pub connection_limit: Option<i32>,
    pub member_of: BTreeSet<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Password {
    Text(Secret),
    /// A SCRAM verifier, which the server stores as it is.
    Verifier(Secret),
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Database {
    pub owner: Option<String>,
    /// In the written order, in which they are created.
    pub extensions: Vec<String>,
    pub locale: Option<String>,
    pub icu_locale: Option<String>,
    pub encoding: Option<String>,
}

/// Whether Howdah creates this role for itself, under a name that no setting changes.
#[must_use]
pub fn is_own_role(name: &str) -> bool {
    OWN_ROLES.contains(&name) || name.starts_with(LOADER_PREFIX)
}

pub(crate) fn read(
    reader: &Reader<'_>,
    environment: &env::ParsedEnvironment,
    users: &Authentication,
    application: Option<&Application>,
) -> Declared {
    let mut sections = Sections {
        reader,
        environment,
        faults: Vec::new(),
    };
    let users = [&users.superuser, &users.replication]
        .into_iter()
        .chain(&users.rewind);
    let users: Vec<&str> = users.filter_map(|it| it.username.as_deref()).collect();
    let is_reserved = |name: &str| users.contains(&name) || is_own_role(name);
    let roles = sections.list("roles", "role", &ROLE_KEYS, |entry| {
        let role = role(entry, is_reserved)?;
        let is_same = |it: &Application| it.username == entry.name && it.password.is_some();
        if role.password.is_some() && application.is_some_and(is_same) {
            let other = reader.layers.name_of("bootstrap.application.password");
            return Err(format!(
                "also has a password in {other}; remove one of them"
            ));
        }
        Ok(role)
    });
    Declared {
        roles,
        databases: sections.list("databases", "database", &DATABASE_KEYS, database),
        faults: sections.faults,
    }
}

fn role(entry: &Entry<'_>, is_reserved: impl Fn(&str) -> bool) -> Result<DeclaredRole, String> {
    if is_reserved(entry.name) {
        return Err(
            "is the superuser or one of Howdah's own roles; choose another name".to_owned(),
        );
    }
    if entry.name.starts_with("pg_") || ["public", "none"].contains(&entry.name) {
        return Err("has a name that PostgreSQL reserves; choose another one".to_owned());
    }
    let member_of = entry.names("member_of")?;
    if let Some(group) = member_of.iter().find(|it| is_reserved(it)) {
        return Err(format!(
            "cannot be a member of {group:?}, which is the superuser or one of Howdah's own roles; remove it from member_of"
        ));
    }
    let password = match (entry.text("password")?, entry.text("password_file")?) {
        (Some(_), Some(_)) => {
            return Err("has both password and password_file; remove one of them".to_owned());
        }
        (None, Some(path)) => match text::read(Path::new(&path)) {
            Ok(text) => Some(text.trim_end_matches(['\r', '\n']).to_owned()),
            Err(error) => {
                return Err(format!(
                    "has no password: {}",
                    env::unreadable(&path, &error)
                ));
            }
        },
        (text, None) => text,
    };
    let limit = |given: &Value| i32::try_from(value::parse_int(given, None)?).ok();
    Ok(DeclaredRole {
        password: password.map(self::password).transpose()?,
        login: entry.get("login", "true or false", value::parse_bool)?,
        createdb: entry.get("createdb", "true or false", value::parse_bool)?,
        connection_limit: entry.get("connection_limit", "a number, or -1 for none,", |it| {
            limit(it).filter(|it| *it >= -1)
        })?,
        member_of: member_of.into_iter().collect(),
    })
}

fn password(text: String) -> Result<Password, String> {
    let is_md5 = |hash: &str| hash.len() == 32 && hash.bytes().all(|it| it.is_ascii_hexdigit());
    let wrong = if text.is_empty() {
        "an empty password"
    } else if text.contains('\0') {
        "a password with a zero byte"
    } else if text.strip_prefix("md5").is_some_and(is_md5) {
        "an MD5 hash as its password"
    } else if !text.starts_with("SCRAM-SHA-256$") {
        return Ok(Password::Text(text.into()));
    } else if superusers::is_verifier(&text) {
        return Ok(Password::Verifier(text.into()));
    } else {
        "a damaged SCRAM verifier (in a Compose file, write each $ twice)"
    };
    Err(format!(
        "has {wrong}; give the password itself or its SCRAM verifier"
    ))
}

fn database(entry: &Entry<'_>) -> Result<Database, String> {
    if OWN_DATABASES.contains(&entry.name) {
        return Err("belongs to PostgreSQL or to Howdah; choose another name".to_owned());
    }
    Ok(Database {
        owner: entry.name("owner")?,
        extensions: entry.names("extensions")?,
        locale: entry.name("locale")?,
        icu_locale: entry.name("icu_locale")?,
        encoding: entry.name("encoding")?,
    })
}

struct Sections<'a> {
    reader: &'a Reader<'a>,
    environment: &'a env::ParsedEnvironment,
    faults: Vec<Fault>,
}

impl Sections<'_> {
    /// Reads a section whose entries are each a `kind` with these `keys`. An error of `read` continues a sentence that begins with the entry.
    fn list<T>(
        &mut self,
        section: &str,
        kind: &str,
        keys: &[&str],
        read: impl Fn(&Entry<'_>) -> Result<T, String>,
    ) -> List<T> {
        let (layers, mut list) = (self.reader.layers, List::default());
        let origin = layers.name_of(section);
        let given = match (
            self.environment.unreadable.get(section),
            self.reader.get(section),
        ) {
            (Some(fault), _) => Err(fault.clone()),
            (None, None) => return list,
            (None, Some(Value::Object(map))) if map.len() <= MAX_ENTRIES => Ok(map),
            (None, Some(Value::Object(map))) => Err(Fault::new(
                &origin,
                format!("has {} entries, and the limit is {MAX_ENTRIES}", map.len()),
            )),
            (None, Some(_)) => Err(Fault::new(&origin, env::NOT_A_LIST)),
        };
        let Ok(given) = given.map_err(|fault| self.faults.push(fault)) else {
            list.is_unreadable = true;
            return list;
        };
        let files = layers.written.iter().flat_map(|(_, keys)| keys);
        let written = files.chain(&self.environment.list_keys);
        // A later layer's spelling replaces an earlier one's, as its value does.
        let written = written.map(|it| (it.key.as_str(), it)).collect();
        let no_keys = Map::new();
        for (name, value) in given {
            let entry = Entry {
                name,
                path: format!("{section}.{name}"),
                keys: value.as_object().unwrap_or(&no_keys),
                written: &written,
            };
            let (shown, outcome) = match name.split_once([':', '=']).filter(|_| value.is_null()) {
                Some((name, _)) => (
                    name,
                    Err("needs a colon and a space after its name".to_owned()),
                ),
                None => (
                    name.as_str(),
                    entry.check(value, keys).and_then(|()| read(&entry)),
                ),
            };
            match outcome {
                Ok(entry) => drop(list.entries.insert(name.clone(), entry)),
                Err(reason) => {
                    let reason = format!("the {kind} {shown:?} {reason}");
                    self.faults.push(Fault::new(&origin, reason));
                    list.skipped.insert(shown.to_owned());
                }
            }
        }
        list
    }
}

/// What keeps PostgreSQL from storing this name as it is.
fn flaw_of(name: &str) -> Option<String> {
    if name.len() > MAX_NAME_BYTES {
        Some(format!(
            "is longer than {MAX_NAME_BYTES} bytes, so PostgreSQL would cut it short"
        ))
    } else if name.is_empty() || name.contains(char::is_control) {
        Some("is empty or has a control character".to_owned())
    } else {
        None
    }
}

struct Entry<'a> {
    name: &'a str,
    /// The entry's dotted key.
    path: String,
    keys: &'a Map<String, Value>,
    written: &'a BTreeMap<&'a str, &'a Written>,
}

impl Entry<'_> {
    fn written(&self, key: &str) -> Option<&Written> {
        let path = format!("{}.{key}", self.path);
        self.written.get(path.as_str()).copied()
    }

    fn check(&self, value: &Value, known: &[&str]) -> Result<(), String> {
        if let Some(flaw) = flaw_of(self.name) {
            return Err(format!("has a name that {flaw}; choose another one"));
        }
        let own = self.written.get(self.path.as_str()).copied();
        let keys = known.iter().filter_map(|key| self.written(key));
        if own.into_iter().chain(keys).any(|it| it.replaces.is_some()) {
            return Err("or one of its keys is written twice; remove one of them".to_owned());
        }
        let list = known.join(", ");
        if !value.is_object() && !value.is_null() {
            return Err(format!("is not a map; its keys can be {list}"));
        }
        let Some((key, value)) = self.keys.iter().find(|it| !known.contains(&it.0.as_str())) else {
            return Ok(());
        };
        let is_word = key.bytes().all(|it| it.is_ascii_lowercase() || it == b'_');
        Err(match names::closest_match(key, known.iter().copied()) {
            _ if !is_word || value.is_null() => {
                format!(
                    "has an unknown key; its keys can be {list}, and a value with a comma needs quotes"
                )
            }
            Some(meant) => format!("has the unknown key {key}; did you mean {meant}?"),
            None => format!("has the unknown key {key}; its keys can be {list}"),
        })
    }

    fn get<T>(
        &self,
        key: &str,
        what: &str,
        parse: impl Fn(&Value) -> Option<T>,
    ) -> Result<Option<T>, String> {
        let parse = |given| parse(given).ok_or_else(|| format!("needs {what} as its {key}"));
        self.keys.get(key).map(parse).transpose()
    }

    /// A number counts as its text, unless YAML has changed its spelling.
    fn text(&self, key: &str) -> Result<Option<String>, String> {
        self.get(key, "a text in quotes", |given| match given {
            Value::String(text) => Some(text.clone()),
            Value::Number(number) if self.written(key).is_some_and(|it| !it.is_respelt) => {
                Some(number.to_string())
            }
            _ => None,
        })
    }

    fn name(&self, key: &str) -> Result<Option<String>, String> {
        let name = self.text(key)?;
        match name.as_deref().and_then(flaw_of) {
            Some(flaw) => Err(format!("has a value for {key} that {flaw}")),
            None => Ok(name),
        }
    }

    /// Reads a list of names. A single name needs no brackets.
    fn names(&self, key: &str) -> Result<Vec<String>, String> {
        let text = |item: &Value| item.as_str().map(str::to_owned);
        let names = self.get(key, "a list of names in quotes", |given| match given {
            Value::Array(items) => items.iter().map(text).collect(),
            Value::Null => Some(Vec::new()),
            single => Some(vec![text(single)?]),
        });
        let names: Vec<String> = names?.unwrap_or_default();
        match names.iter().find_map(|it| flaw_of(it)) {
            Some(flaw) => Err(format!("has a name in {key} that {flaw}")),
            None => Ok(names),
        }
    }
}
