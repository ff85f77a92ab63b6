//! The roles and databases that a server has.

use std::collections::{BTreeMap, BTreeSet};

use howdah_core::secret::Secret;
use howdah_core::types::PgVersion;

use super::record::{Attribute, Attributes};
use crate::sql::shared_name::SharedName;
use crate::sql::{Session, SqlError};

const ROLES_SQL: &str = "SELECT rolname::text, rolsuper, rolpassword, rolcanlogin::text, rolcreatedb::text, rolconnlimit::text, rolinherit, \
    rolvaliduntil::text FROM pg_authid";
/// Before PostgreSQL 16, a grant has no options but ADMIN, and its grantor means nothing. That of a superuser is recorded as role 10.
const GRANTS_SQL: &str = "SELECT pg_get_userbyid(member)::text, pg_get_userbyid(roleid)::text, \
    CASE WHEN grantor <> 10 AND j->>'set_option' IS NOT NULL THEN pg_get_userbyid(grantor)::text END, admin_option, \
    coalesce(j->>'inherit_option', 'true')::bool, coalesce(j->>'set_option', 'true')::bool FROM pg_auth_members m, row_to_json(m) j";
/// The column of the ICU locale has another name in 15 and 16, and earlier versions lack it.
const DATABASES_SQL: &str = "SELECT datname::text, pg_get_userbyid(datdba)::text, pg_encoding_to_char(encoding)::text, datcollate::text, \
    CASE WHEN j->>'datlocprovider' = 'i' THEN coalesce(j->>'datlocale', j->>'daticulocale') END FROM pg_database d, row_to_json(d) j";

pub(super) struct Catalog {
    pub(super) version: PgVersion,
    pub(super) roles: BTreeMap<String, CatalogRole>,
    pub(super) databases: BTreeMap<String, Database>,
    /// The extensions that can be created.
    pub(super) installed: BTreeSet<String>,
    /// `shared_preload_libraries`.
    preloaded: String,
}

#[derive(Default)]
pub(super) struct CatalogRole {
    pub(super) is_superuser: bool,
    pub(super) verifier: Option<Secret>,
    /// All but the password.
    pub(super) attributes: Attributes,
    pub(super) inherits: bool,
    pub(super) valid_until: Option<String>,
    /// By group.
    pub(super) grants: BTreeMap<String, BTreeSet<Grant>>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Grant {
    /// `None` for a superuser.
    pub(super) grantor: Option<String>,
    pub(super) admin: bool,
    pub(super) inherit: bool,
    pub(super) set: bool,
}

impl CatalogRole {
    pub(super) fn has_any_right_of(&self, group: &str) -> bool {
        let mut grants = self.grants.get(group).into_iter().flatten();
        grants.any(|it| it.inherit || it.set)
    }

    /// Whether it has what a plain `GRANT` of the group gives.
    pub(super) fn has_rights_of(&self, group: &str) -> bool {
        let mut grants = self.grants.get(group).into_iter().flatten();
        grants.any(|it| it.inherit || (it.set && !self.inherits))
    }
}

pub(super) struct Database {
    pub(super) owner: String,
    pub(super) encoding: String,
    pub(super) locale: String,
    pub(super) icu_locale: Option<String>,
}

pub(super) async fn roles(session: &Session) -> Result<BTreeMap<String, CatalogRole>, SqlError> {
    let mut roles = BTreeMap::new();
    for row in session.query(ROLES_SQL, &[]).await? {
        let role = CatalogRole {
            is_superuser: row.try_get(1)?,
            verifier: row.try_get::<_, Option<String>>(2)?.map(Secret::new),
            attributes: Attributes::from([
                (Attribute::Login, row.try_get(3)?),
                (Attribute::Createdb, row.try_get(4)?),
                (Attribute::ConnectionLimit, row.try_get(5)?),
            ]),
            inherits: row.try_get(6)?,
            valid_until: row.try_get(7)?,
            grants: BTreeMap::new(),
        };
        roles.insert(row.try_get::<_, SharedName>(0)?.0, role);
    }
    for row in session.query(GRANTS_SQL, &[]).await? {
        let (SharedName(member), SharedName(group)) = (row.try_get(0)?, row.try_get(1)?);
        let grant = Grant {
            grantor: row.try_get::<_, Option<SharedName>>(2)?.map(|it| it.0),
            admin: row.try_get(3)?,
            inherit: row.try_get(4)?,
            set: row.try_get(5)?,
        };
        if let Some(role) = roles.get_mut(&member) {
            role.grants.entry(group).or_default().insert(grant);
        }
    }
    Ok(roles)
}

pub(super) async fn databases(session: &Session) -> Result<BTreeMap<String, Database>, SqlError> {
    let mut databases = BTreeMap::new();
    for row in session.query(DATABASES_SQL, &[]).await? {
        let database = Database {
            owner: row.try_get::<_, SharedName>(1)?.0,
            encoding: row.try_get(2)?,
            locale: row.try_get(3)?,
            icu_locale: row.try_get(4)?,
        };
        databases.insert(row.try_get::<_, SharedName>(0)?.0, database);
    }
    Ok(databases)
}

/// The values of a query with one column.
pub(super) async fn names(session: &Session, query: &str) -> Result<BTreeSet<String>, SqlError> {
    Ok(session
        .simple(query)
        .await?
        .into_iter()
        .flatten()
        .flatten()
        .collect())
}

impl Catalog {
    pub(super) async fn read(session: &Session) -> Result<Catalog, SqlError> {
        let preloaded = names(session, "SHOW shared_preload_libraries").await?;
        Ok(Catalog {
            version: session.version().await?,
            roles: roles(session).await?,
            databases: databases(session).await?,
            installed: names(session, "SELECT name FROM pg_available_extensions").await?,
            preloaded: preloaded.into_iter().collect(),
        })
    }

    pub(super) fn preloads(&self, library: &str) -> bool {
        let mut words = self.preloaded.split([',', ' ', '"', '/', '.']);
        words.any(|it| it == library)
    }
}
