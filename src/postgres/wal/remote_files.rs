//! Reads another member's WAL files through its SQL functions.

use std::path::Path;

use tokio::io::AsyncWriteExt as _;

use crate::files::write::{self, FileError};
use crate::sql::{Session, SqlError};

/// How many bytes are read per query.
const CHUNK_BYTES: u32 = 4 << 20;

/// The names in a directory below the server's data directory.
pub(super) async fn list(session: &Session, directory: &str) -> Result<Vec<String>, SqlError> {
    let list = format!("SELECT pg_catalog.pg_ls_dir('{directory}', true, false)");
    let rows = session.simple(&list).await?;
    Ok(rows.into_iter().flatten().flatten().collect())
}

/// Writes the server's file `segment` to `path`. Returns `false` if it is shorter than `size`.
pub(super) async fn download<E: From<SqlError> + From<FileError>>(
    session: &Session,
    segment: &str,
    size: u32,
    path: &Path,
    data_dir: &Path,
) -> Result<bool, E> {
    let wrap = |action| FileError::wrap(action, path);
    let mut file = tokio::fs::OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(write::file_mode(data_dir))
        .open(path)
        .await
        .map_err(wrap("create"))?;
    let statement = format!("SELECT pg_catalog.pg_read_binary_file('{segment}', $1, $2, false)");
    for offset in (0..size).step_by(CHUNK_BYTES as usize) {
        let length = CHUNK_BYTES.min(size - offset);
        let row = session
            .query_one(&statement, &[&i64::from(offset), &i64::from(length)])
            .await?;
        let chunk: &[u8] = row.try_get(0).map_err(SqlError::Postgres)?;
        if chunk.len() != length as usize {
            return Ok(false);
        }
        file.write_all(chunk).await.map_err(wrap("write"))?;
    }
    // Only the flush reports a failure of the last write.
    file.flush().await.map_err(wrap("write"))?;
    file.sync_all().await.map_err(wrap("sync"))?;
    Ok(true)
}
