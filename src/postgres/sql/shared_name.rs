//! Reads the names of roles and databases.

use tokio_postgres::types::{FromSql, Type};

/// A name from a shared catalog. It has the encoding of the database in which it was created, so it need not be UTF-8.
#[derive(Debug)]
pub(crate) struct SharedName(pub(crate) String);

impl FromSql<'_> for SharedName {
    fn from_sql(_: &Type, raw: &[u8]) -> Result<Self, Box<dyn std::error::Error + Sync + Send>> {
        Ok(SharedName(String::from_utf8_lossy(raw).into_owned()))
    }

    fn accepts(kind: &Type) -> bool {
        <String as FromSql>::accepts(kind)
    }
}
