//! `query` and `dsn`: straight to a member's PostgreSQL (spec/ctl.md §6).

use std::collections::BTreeMap;
use std::path::Path;

use clap::Args;
use howdah_config::production::{Production, TlsFile};
use howdah_config::text;
use howdah_core::cluster::Member;
use howdah_core::secret::Secret;
use howdah_core::types::SystemId;
use howdah_postgres::Credentials;
use howdah_postgres::files::conninfo::Upstream;
use howdah_postgres::sql::{SqlError, Target};
use howdah_view::topology::postgres_address;
use serde_json::Value;
use tokio_postgres::SimpleQueryMessage;
use tokio_postgres::types::Type;

use super::actions::members_of;
use super::members::local_time;
use super::table::{self, Column, Format, column};
use super::{Done, Failure, RoleChoice, Session, View, Watch, error, passfile};

#[derive(Debug, Args)]
pub(super) struct Query {
    #[command(flatten)]
    server: Dsn,
    /// SQL; - for standard input.
    #[arg(short, long, allow_hyphen_values = true)]
    command: Option<String>,
    /// File with SQL; - for standard input.
    #[arg(short, long)]
    file: Option<String>,
    /// User.
    #[arg(short = 'U', long)]
    username: Option<String>,
    /// Ask for the password.
    #[arg(long)]
    password: bool,
    /// Database.
    #[arg(short, long)]
    dbname: Option<String>,
    /// Output format.
    #[arg(long, default_value = "tsv")]
    format: String,
    /// Column delimiter for tsv.
    #[arg(long, default_value = "\t", allow_hyphen_values = true)]
    delimiter: String,
    #[command(flatten)]
    watch: Watch,
}

#[derive(Debug, Args)]
pub(super) struct Dsn {
    /// Name of the cluster.
    cluster: Option<String>,
    /// Citus group.
    #[arg(long)]
    group: Option<u32>,
    /// A member of this role; leader by default.
    #[arg(short, long, value_enum)]
    role: Option<RoleChoice>,
    /// This member.
    #[arg(short, long)]
    member: Option<String>,
}

/// Returns the member selected by role or name, if there is one.
fn choose<'a>(view: &'a View, server: &Dsn) -> Result<Option<&'a Member>, Failure> {
    let (role, member) = (server.role, server.member.as_deref());
    if role.is_some() && member.is_some() {
        return error("--role and --member are mutually exclusive options");
    }
    Ok(match member {
        Some(name) => members_of(view, RoleChoice::Any)
            .into_iter()
            .find(|candidate| candidate.name.as_str() == name),
        None => members_of(view, role.unwrap_or(RoleChoice::Leader))
            .into_iter()
            .find(|member| member.conn_url.is_some()),
    })
}

impl Session<'_> {
    pub(super) async fn dsn(&mut self, server: Dsn) -> Done {
        let target = self.open(server.cluster.as_deref(), server.group).await?;
        let view = target.load().await?;
        let member = choose(&view, &server)?;
        match member.and_then(|member| postgres_address(member.conn_url.as_deref()?)) {
            Some((host, port)) => self.screen.line(&format!("host={host} port={port}")),
            None => error("Can not find a suitable member"),
        }
    }

    pub(super) async fn query(&mut self, arguments: Query) -> Done {
        let server = &arguments.server;
        let sql = match (&arguments.command, &arguments.file) {
            (Some(_), Some(_)) => {
                return error("--file and --command are mutually exclusive options");
            }
            (None, None) => return error("You need to specify either --command or --file"),
            (Some(source), None) | (None, Some(source)) if source == "-" => {
                self.screen.read_all()?
            }
            (Some(sql), None) => sql.clone(),
            (None, Some(file)) => std::fs::read(Path::new(file))
                .and_then(text::decode)
                .or_else(|why| error(format!("can not read {file}: {why}")))?,
        };
        let variables = self.environment.variables();
        let password = if arguments.password {
            Some(self.screen.ask_hidden("Password")?)
        } else {
            variables.get("PGPASSWORD").cloned()
        };
        let target = self.open(server.cluster.as_deref(), server.group).await?;
        let format = match arguments.format.as_str() {
            "tsv" => Some(Format::Tsv),
            "pretty" => Some(Format::Pretty),
            "json" => Some(Format::Json),
            "yaml" | "yml" => Some(Format::Yaml),
            _ => None,
        };
        let user = arguments.username.clone().or_else(|| {
            ["PGUSER", "USER", "LOGNAME"]
                .iter()
                .find_map(|name| variables.get(*name).cloned())
        });
        // Like libpq, use the user's name if no database is given.
        let database = arguments
            .dbname
            .clone()
            .or_else(|| {
                variables
                    .get("PGDATABASE")
                    .filter(|name| !name.is_empty())
                    .cloned()
            })
            .or_else(|| user.clone())
            .unwrap_or_else(|| "postgres".to_owned());
        let mut credentials = credentials(&variables, user, password.map(Secret::from));
        let config = super::settings::load(&self.arguments, None, self.environment)?;
        if let Some(production) = &config.production {
            present_member_certificate(&mut credentials, production);
        }
        let mut connection: Option<howdah_postgres::sql::Session> = None;
        loop {
            let view = target.load().await?;
            if connection
                .as_ref()
                .is_none_or(howdah_postgres::sql::Session::is_closed)
            {
                connection = match choose(&view, server)? {
                    Some(member) => {
                        let ids = view.system_ids();
                        connect(member, &ids, &credentials, &database, &variables).await
                    }
                    None => None,
                };
            }
            if let (Some(client), Some(wanted)) = (&connection, server.role.and_then(recovers))
                && in_recovery(client.client()).await != Some(wanted)
            {
                connection = None;
            }
            let text = match &connection {
                None => {
                    let to = match (&server.member, server.role.unwrap_or(RoleChoice::Leader)) {
                        (Some(member), _) => format!(" to member {member}"),
                        (None, RoleChoice::Any) => String::new(),
                        (None, role) => format!(" to role '{}'", role.text()),
                    };
                    failure(
                        &format!("No connection{to} is available"),
                        format,
                        &arguments.delimiter,
                    )
                }
                Some(session) => {
                    let client = session.client();
                    let types = types(client, &sql).await;
                    match client.simple_query(&sql).await {
                        Ok(messages) => results(&messages, &types, format, &arguments.delimiter),
                        Err(why) => {
                            let code = why
                                .code()
                                .map_or_else(|| why.to_string(), |code| code.code().to_owned());
                            failure(
                                &format!("ERROR, SQLSTATE: {code}"),
                                format,
                                &arguments.delimiter,
                            )
                        }
                    }
                }
            };
            self.screen.text(&text)?;
            match arguments.watch.pause() {
                None => return Ok(()),
                Some(pause) => tokio::time::sleep(pause).await,
            }
        }
    }
}

/// Whether a server with this role must be in recovery, or `None` if it does not matter.
fn recovers(role: RoleChoice) -> Option<bool> {
    match role {
        RoleChoice::Primary => Some(false),
        RoleChoice::Replica | RoleChoice::Standby | RoleChoice::StandbyLeader => Some(true),
        RoleChoice::Leader | RoleChoice::Any => None,
    }
}

/// Builds the user's credentials, with the TLS settings from libpq's environment variables.
fn credentials(
    variables: &BTreeMap<String, String>,
    username: Option<String>,
    password: Option<Secret>,
) -> Credentials {
    let variable = |name: &str| variables.get(name).filter(|text| !text.is_empty()).cloned();
    Credentials {
        username,
        password,
        sslmode: variable("PGSSLMODE"),
        sslcert: variable("PGSSLCERT"),
        sslkey: variable("PGSSLKEY"),
        sslrootcert: variable("PGSSLROOTCERT"),
        sslcrl: variable("PGSSLCRL"),
        sslcrldir: variable("PGSSLCRLDIR"),
        sslnegotiation: variable("PGSSLNEGOTIATION"),
        channel_binding: variable("PGCHANNELBINDING"),
        ..Credentials::default()
    }
}

/// Verifies the server and logs in as a member does, except where libpq's variables say otherwise.
fn present_member_certificate(credentials: &mut Credentials, production: &Production) {
    let path = |file| production.path(file).to_string_lossy().into_owned();
    credentials
        .sslmode
        .get_or_insert_with(|| "verify-full".to_owned());
    credentials
        .sslrootcert
        .get_or_insert_with(|| path(TlsFile::ServerAuthorities));
    if credentials.sslcert.is_none() {
        credentials.sslcert = Some(path(TlsFile::Member));
        credentials.sslkey = Some(path(TlsFile::Member));
    }
}

async fn connect(
    member: &Member,
    system_ids: &[SystemId],
    credentials: &Credentials,
    database: &str,
    variables: &BTreeMap<String, String>,
) -> Option<howdah_postgres::sql::Session> {
    let (host, port) = postgres_address(member.conn_url.as_deref()?)?;
    let address = Upstream {
        host,
        port: port.to_string(),
        dbname: None,
    };
    let mut credentials = credentials.clone();
    if credentials.password.is_none() {
        let user = credentials.username.as_deref().unwrap_or_default();
        let wanted = [address.host.as_str(), &address.port, database, user];
        credentials.password = passfile::password(variables, wanted).map(Secret::from);
    }
    let target = Target::remote(&address, database, &credentials)
        .named("Patroni ctl")
        .personal();
    let connected = async {
        let session = target.connect().await?;
        let found = session.system_id().await?;
        Ok::<_, SqlError>((session, found))
    };
    match connected.await {
        Ok((_, Some(found))) if !system_ids.is_empty() && !system_ids.contains(&found) => {
            tracing::warn!(
                "another cluster's server has the address {}:{port}: its system identifier is {found}",
                address.host
            );
            None
        }
        Ok((session, _)) => Some(session),
        Err(why) => {
            tracing::warn!("can not connect to {}:{port}: {why}", address.host);
            None
        }
    }
}

async fn in_recovery(client: &tokio_postgres::Client) -> Option<bool> {
    let messages = client
        .simple_query("SELECT pg_catalog.pg_is_in_recovery()")
        .await
        .ok()?;
    messages.iter().find_map(|message| match message {
        SimpleQueryMessage::Row(row) => row.get(0).map(|text| text == "t"),
        _ => None,
    })
}

/// Formats an error as one row without a heading. The command still exits with 0.
fn failure(text: &str, format: Option<Format>, delimiter: &str) -> String {
    let time = local_time(0);
    match format {
        None => String::new(),
        Some(Format::Pretty) => table::boxed(
            &[column(""), column("")],
            &[vec![time.into(), text.into()]],
            None,
            table::PLAIN,
        ),
        Some(_) => format!("{time}{delimiter}{text}\n"),
    }
}

/// Returns the column types of a statement. The result is empty if it cannot be prepared, as with several statements at once.
async fn types(client: &tokio_postgres::Client, sql: &str) -> Vec<Type> {
    let prepared = client.prepare(sql).await;
    prepared.map_or_else(
        |_| Vec::new(),
        |statement| {
            let columns = statement.columns().iter();
            columns.map(|column| column.type_().clone()).collect()
        },
    )
}

/// Converts a cell to JSON. As in Patroni, numbers and booleans keep their type, and everything else is text.
fn value(text: &str, kind: Option<&Type>) -> Value {
    let typed = match kind {
        Some(&Type::BOOL) => Some(Value::from(text == "t")),
        Some(&(Type::INT2 | Type::INT4 | Type::INT8 | Type::OID)) => {
            text.parse::<i64>().ok().map(Value::from)
        }
        Some(&(Type::FLOAT4 | Type::FLOAT8)) => text
            .parse::<f64>()
            .ok()
            .and_then(serde_json::Number::from_f64)
            .map(Value::from),
        _ => None,
    };
    typed.unwrap_or_else(|| Value::from(text))
}

/// The last result set; a statement without one shows how many rows it touched.
fn results(
    messages: &[SimpleQueryMessage],
    types: &[Type],
    format: Option<Format>,
    delimiter: &str,
) -> String {
    let Some(format) = format else {
        return String::new();
    };
    let mut headings: Vec<String> = Vec::new();
    let mut rows: Vec<Vec<Value>> = Vec::new();
    for message in messages {
        match message {
            SimpleQueryMessage::RowDescription(columns) => {
                headings = columns
                    .iter()
                    .map(|column| column.name().to_owned())
                    .collect();
                rows.clear();
            }
            SimpleQueryMessage::Row(row) => {
                let cells = (0..row.len()).map(|at| {
                    row.get(at)
                        .map_or(Value::Null, |text| value(text, types.get(at)))
                });
                rows.push(cells.collect());
            }
            _ => {}
        }
    }
    if headings.is_empty() {
        let touched = messages.iter().rev().find_map(|message| match message {
            SimpleQueryMessage::CommandComplete(rows) => Some(*rows),
            _ => None,
        });
        let touched = touched.unwrap_or(0);
        return match format {
            Format::Tsv => format!("OK{delimiter}{touched}\n"),
            // The other formats need a proper table, because their readers expect nothing else.
            format => table::render(
                &[column("Rows")],
                &[vec![touched.into()]],
                format,
                delimiter,
            ),
        };
    }
    let columns: Vec<Column> = headings.into_iter().map(column).collect();
    table::render(&columns, &rows, format, delimiter)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_statement_without_rows_has_touched_fits_the_format() {
        let done = [SimpleQueryMessage::CommandComplete(3)];
        for (format, want) in [
            (None, ""),
            (Some(Format::Tsv), "OK\t3\n"),
            (Some(Format::Json), "[{\"Rows\": 3}]\n"),
            (Some(Format::Yaml), "- Rows: 3\n\n"),
        ] {
            assert_eq!(results(&done, &[], format, "\t"), want);
        }
    }
}
