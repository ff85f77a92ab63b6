//! The cluster's record of what was applied. It is the comment on a role, because that commits together with a change of roles, follows the data
//! into standbys, backups and upgrades, and is in no database's dump or publication.
//!
//! Anyone can read a comment, so a password appears only as a fingerprint. Its key is that role's verifier, which is as secret as the others.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;

use anyhow::Context as _;
use howdah_config::declared::RECORD_ROLE;
use howdah_core::declared::Stamp;
use howdah_core::secret::Secret;
use postgres_protocol::password::scram_sha_256;
use ring::rand::{SecureRandom as _, SystemRandom};
use ring::{digest, pbkdf2};
use serde::{Deserialize, Serialize};

use crate::sql::{Session, quote_literal};

/// As many as PostgreSQL uses for a verifier.
const ITERATIONS: NonZeroU32 = NonZeroU32::new(4096).expect("not zero");
const FINGERPRINT_BYTES: usize = 16;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct DeclaredRecord {
    /// Identifies the key of the fingerprints.
    pub(super) key: String,
    pub(super) roles: BTreeMap<String, RecordedRole>,
    /// Every database that was ever declared, with its extensions.
    pub(super) databases: BTreeMap<String, BTreeSet<String>>,
    /// How PostgreSQL spells each declared ICU locale that it does not store as it was written.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) icu_spellings: BTreeMap<String, String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct RecordedRole {
    pub(super) attributes: Attributes,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) member_of: BTreeMap<String, Membership>,
    /// The role was created to log in, and no entry has said anything about that.
    pub(super) has_default_login: bool,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) stamps: Stamps,
}

/// By [`Attribute::key`] or [`membership_key`].
pub(super) type Stamps = BTreeMap<String, Stamp>;

pub(super) fn membership_key(group: &str) -> String {
    format!("member_of {group}")
}

pub(super) type Attributes = BTreeMap<Attribute, String>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Attribute {
    Login,
    Createdb,
    ConnectionLimit,
    Password,
}

impl Attribute {
    /// In the order of a statement, which ends with the password.
    pub(super) const ALL: [Attribute; 4] = [
        Attribute::Login,
        Attribute::Createdb,
        Attribute::ConnectionLimit,
        Attribute::Password,
    ];

    /// Its key in an entry.
    pub(super) fn key(self) -> &'static str {
        match self {
            Attribute::Login => "login",
            Attribute::Createdb => "createdb",
            Attribute::ConnectionLimit => "connection_limit",
            Attribute::Password => "password",
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Membership {
    Granted,
    /// The role had it before it was declared, so it is never revoked.
    Found,
    /// It has left the entry. The note of that keeps a late member from granting it again.
    Left,
}

pub(super) fn digest(text: &str) -> String {
    let digest = digest::digest(&digest::SHA256, text.as_bytes());
    hex::encode(&digest.as_ref()[..FINGERPRINT_BYTES])
}

/// Takes milliseconds.
pub(super) fn fingerprint(key: &Secret, role: &str, password: &Secret) -> String {
    let (salt, mut bytes) = (format!("{}\0{role}", key.expose()), [0; FINGERPRINT_BYTES]);
    let (salt, password) = (salt.as_bytes(), password.expose().as_bytes());
    pbkdf2::derive(
        pbkdf2::PBKDF2_HMAC_SHA256,
        ITERATIONS,
        salt,
        password,
        &mut bytes,
    );
    hex::encode(bytes)
}

/// Creates the record's role and its key, unless they exist.
pub(super) async fn provide(session: &Session) -> anyhow::Result<()> {
    let has_key = "SELECT FROM pg_authid WHERE rolname = $1::text AND rolpassword IS NOT NULL";
    if session.query(has_key, &[&RECORD_ROLE]).await?.is_empty() {
        let mut random = [0; 32];
        let filled = SystemRandom::new().fill(&mut random);
        filled.ok().context("the system has no random numbers")?;
        set_key(
            session,
            &scram_sha_256(hex::encode(random).as_bytes()).into(),
        )
        .await?;
    }
    Ok(())
}

pub(super) async fn set_key(session: &Session, key: &Secret) -> anyhow::Result<()> {
    let exists = "SELECT FROM pg_authid WHERE rolname = $1::text";
    let verb = match session.query(exists, &[&RECORD_ROLE]).await?.is_empty() {
        true => "CREATE",
        false => "ALTER",
    };
    let key = quote_literal(key.expose());
    let statement = format!("{verb} ROLE {RECORD_ROLE} NOLOGIN PASSWORD {key}");
    let written = session.execute(&statement).await;
    written.with_context(|| format!("cannot create the role {RECORD_ROLE}"))
}

/// Returns the key, if there is one, and the record.
pub(super) async fn read(session: &Session) -> anyhow::Result<(Option<Secret>, DeclaredRecord)> {
    let query = "SELECT rolpassword, shobj_description(oid, 'pg_authid') FROM pg_authid WHERE rolname = $1::text";
    let Some(row) = session.query(query, &[&RECORD_ROLE]).await?.pop() else {
        return Ok((None, DeclaredRecord::default()));
    };
    let (key, comment): (Option<String>, Option<&str>) = (row.try_get(0)?, row.try_get(1)?);
    let mut record: DeclaredRecord = serde_json::from_str(comment.unwrap_or("{}")).with_context(|| {
        format!("the comment on the role {RECORD_ROLE} is not Howdah's record; drop that role to begin a new one")
    })?;
    let id = key.as_deref().map(digest).unwrap_or_default();
    if record.key != id {
        record.key = id;
        for role in record.roles.values_mut() {
            role.attributes.remove(&Attribute::Password);
            role.stamps.remove(Attribute::Password.key());
        }
    }
    Ok((key.map(Secret::new), record))
}

pub(super) async fn write(session: &Session, record: &DeclaredRecord) -> anyhow::Result<()> {
    let text = quote_literal(&serde_json::to_string(record)?);
    let comment = format!("COMMENT ON ROLE {RECORD_ROLE} IS {text}");
    let written = session.execute(&comment).await;
    written.context("cannot record what was applied")
}
