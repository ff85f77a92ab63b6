//! Takes a move's own objects out of its copy, and gives the tables back what was suspended.

use howdah_postgres::{Settings, loader};

use crate::{late, relations, subscription};

/// Cleans a cluster that was restored from a backup of a move's copy.
pub async fn remove(settings: &Settings) -> anyhow::Result<()> {
    for database in open_databases(settings, &settings.database).await? {
        remove_from(settings, &database).await?;
    }
    Ok(())
}

pub(crate) async fn open_databases(settings: &Settings, own: &str) -> anyhow::Result<Vec<String>> {
    let query = "SELECT datname FROM pg_database WHERE datallowconn AND datconnlimit <> -2";
    Ok(crate::texts(&crate::local(settings, own).await?, query).await?)
}

pub(crate) async fn remove_from(settings: &Settings, database: &str) -> anyhow::Result<()> {
    let local = crate::local(settings, database).await?;
    if late::mark_of(&local).await?.is_some() {
        subscription::remove(&local).await?;
        relations::resume(&local).await?;
        loader::remove_leftover_roles(&local).await?;
        local.execute("DROP SCHEMA howdah_move CASCADE").await?;
    }
    Ok(())
}
