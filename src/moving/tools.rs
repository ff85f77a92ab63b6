//! PostgreSQL's own programs as clients of the source. They understand every option of its URL, and work behind a pooler.

use anyhow::Context as _;
use howdah_config::import::Address;
use howdah_core::types::PgVersion;
use howdah_postgres::Settings;
use howdah_postgres::files::conninfo::TCP_TIMEOUTS;
use howdah_postgres::process::binaries;
use howdah_postgres::sql::session_settings;
use tokio::process::Command;

/// Separates the columns of a result. It is unlikely to occur in a name.
const FIELD_SEPARATOR: char = '\u{1f}';

#[derive(Debug, Clone)]
pub struct Tools {
    pub from: Address,
    /// Says where the programs are.
    settings: Settings,
    /// The source accepts the connection parameter `options`. A pooler may refuse connections that use it.
    takes_options: bool,
    /// A database that the source has.
    pub first: String,
    /// The source's version.
    pub version: PgVersion,
}

impl Tools {
    /// Asks for the source's version, and finds out whether it accepts `options`. If it does not, queries still set what matters within their
    /// transaction, and PostgreSQL's dump programs themselves make sure that they call only built-in functions.
    ///
    /// # Errors
    /// The source cannot be reached, or refuses the login.
    pub async fn connect(from: &Address, settings: &Settings) -> anyhow::Result<Tools> {
        let mut tools = Tools {
            from: from.clone(),
            settings: settings.clone(),
            takes_options: true,
            first: from.database().unwrap_or_else(|| "postgres".to_owned()),
            version: PgVersion(0),
        };
        tools.version = match tools.ask_version().await {
            Ok(version) => version,
            Err(error) => {
                tools.takes_options = false;
                tools.ask_version().await.map_err(|_| error)?
            }
        };
        Ok(tools)
    }

    async fn ask_version(&self) -> anyhow::Result<PgVersion> {
        let version = self.column(&self.first, "SHOW server_version_num").await?;
        let version = version.first().and_then(|it| it.parse().ok());
        Ok(PgVersion(
            version.context("the source did not report its version")?,
        ))
    }

    /// The English category of each setting that this member's PostgreSQL has, by its name in lower case.
    pub(super) async fn categories(
        &self,
    ) -> anyhow::Result<std::collections::BTreeMap<String, String>> {
        let mut postgres = self.settings.tool("postgres");
        postgres.arg("--describe-config");
        let described = Box::pin(binaries::run_checked(postgres)).await?;
        let lines = described.lines().map(|it| it.split('\t'));
        Ok(lines
            .filter_map(|mut it| Some((it.next()?.to_lowercase(), it.nth(1)?.to_owned())))
            .collect())
    }

    /// Builds the command for a tool that connects to one of the source's databases.
    #[must_use]
    pub fn command(&self, tool: &str, database: &str) -> Command {
        self.command_with(tool, &[("dbname", database)])
    }

    pub(super) fn command_with(&self, tool: &str, more: &[(&str, &str)]) -> Command {
        let mut options = vec![("connect_timeout", "10")];
        options.extend(more);
        options.extend(TCP_TIMEOUTS);
        let given = self.from.session_options().unwrap_or_default();
        let combined = format!("{given} {}", session_settings::options(&[]));
        if self.takes_options {
            options.push(("options", combined.trim_start()));
        }
        let mut command = self.settings.tool(tool);
        command.args([
            format!("--dbname={}", self.from.with(&options)),
            "--no-password".to_owned(),
        ]);
        if let Some(password) = &self.from.password {
            command.env("PGPASSWORD", password.expose());
        }
        command
    }

    /// Runs a query at the source and returns its rows.
    pub async fn rows(&self, database: &str, query: &str) -> anyhow::Result<Vec<Vec<String>>> {
        Ok(fields(&self.records(database, query).await?))
    }

    /// Like [`Tools::rows`], with the settings that a client gets. The query must name the schema of everything that it uses.
    pub(super) async fn rows_as_client(
        &self,
        database: &str,
        query: &str,
    ) -> anyhow::Result<Vec<Vec<String>>> {
        let plain = Tools {
            takes_options: false,
            ..self.clone()
        };
        Ok(fields(
            &records(
                plain.command_with("psql", &[("dbname", database), ("client_encoding", "UTF8")]),
                query,
            )
            .await?,
        ))
    }

    /// Like [`Tools::rows`], for a query with one column.
    pub async fn column(&self, database: &str, query: &str) -> anyhow::Result<Vec<String>> {
        Ok(self.rows(database, query).await?.concat())
    }

    /// Returns each row as one text, so the value of a single column stays whole even if it contains the separator.
    pub(super) async fn records(&self, database: &str, query: &str) -> anyhow::Result<Vec<String>> {
        records(
            self.command("psql", database),
            &session_settings::in_transaction(query),
        )
        .await
    }
}

fn fields(records: &[String]) -> Vec<Vec<String>> {
    records
        .iter()
        .map(|it| it.split(FIELD_SEPARATOR).map(str::to_owned).collect())
        .collect()
}

/// Runs a query and returns its rows. Names may contain any character but NUL.
async fn records(mut psql: Command, query: &str) -> anyhow::Result<Vec<String>> {
    psql.args([
        "--no-psqlrc",
        "--quiet",
        "--tuples-only",
        "--no-align",
        "--record-separator-zero",
        "--set=ON_ERROR_STOP=1",
    ])
    .arg(format!("--field-separator={FIELD_SEPARATOR}"))
    .arg(format!("--command={query}"));
    let answer = Box::pin(binaries::run_checked(psql)).await?;
    Ok(answer.split_terminator('\0').map(str::to_owned).collect())
}
