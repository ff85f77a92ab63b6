//! The roles and databases that a server has.

use std::collections::{BTreeMap, BTreeSet};

use super::record::{Attribute, Attributes};
use crate::config::Secret;
use crate::sql::{Session, SqlError};
use crate::types::PgVersion;

const ROLES_SQL: &str = "SELECT rolname::text, rolsuper, rolpassword, rolcanlogin::text, rolcreatedb::text, rolconnlimit::text, \
    ARRAY(SELECT pg_get_userbyid(roleid)::text FROM pg_auth_members WHERE member = r.oid) FROM pg_authid r";
/// The column of the ICU locale has another name in 15 and 16, and earlier versions lack it.
const DATABASES_SQL: &str = "SELECT datname::text, pg_get_userbyid(datdba)::text, pg_encoding_to_char(encoding)::text, datcollate::text, \
    CASE WHEN j->>'datlocprovider' = 'i' THEN coalesce(j->>'datlocale', j->>'daticulocale') END FROM pg_database d, row_to_json(d) j";

pub(super) struct Catalog {
    pub(super) version: PgVersion,
    pub(super) roles: BTreeMap<String, Role>,
    pub(super) databases: BTreeMap<String, Database>,
    /// The extensions that can be created.
    pub(super) installed: BTreeSet<String>,
    /// `shared_preload_libraries`.
    preloaded: String,
}

#[derive(Default)]
pub(super) struct Role {
    pub(super) is_superuser: bool,
    pub(super) verifier: Option<Secret>,
    /// All but the password.
    pub(super) attributes: Attributes,
    pub(super) member_of: BTreeSet<String>,
}

pub(super) struct Database {
    pub(super) owner: String,
    pub(super) encoding: String,
    pub(super) locale: String,
    pub(super) icu_locale: Option<String>,
}

pub(super) async fn roles(session: &Session) -> Result<BTreeMap<String, Role>, SqlError> {
    let mut roles = BTreeMap::new();
    for row in session.query(ROLES_SQL, &[]).await? {
        let role = Role {
            is_superuser: row.try_get(1)?,
            verifier: row.try_get::<_, Option<String>>(2)?.map(Secret::new),
            attributes: Attributes::from([
                (Attribute::Login, row.try_get(3)?),
                (Attribute::Createdb, row.try_get(4)?),
                (Attribute::ConnectionLimit, row.try_get(5)?),
            ]),
            member_of: row.try_get::<_, Vec<String>>(6)?.into_iter().collect(),
        };
        roles.insert(row.try_get(0)?, role);
    }
    Ok(roles)
}

pub(super) async fn databases(session: &Session) -> Result<BTreeMap<String, Database>, SqlError> {
    let mut databases = BTreeMap::new();
    for row in session.query(DATABASES_SQL, &[]).await? {
        let database = Database {
            owner: row.try_get(1)?,
            encoding: row.try_get(2)?,
            locale: row.try_get(3)?,
            icu_locale: row.try_get(4)?,
        };
        databases.insert(row.try_get(0)?, database);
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
