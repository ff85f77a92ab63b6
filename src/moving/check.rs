//! Looks at a source before anything is copied, and changes nothing. It finds what would fail after hours of copying, and what would be missing or
//! different afterwards.

mod live;
mod settings;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Context as _, bail};
use bytesize::ByteSize;
use howdah_core::moving::Route;
use howdah_core::types::PgVersion;
use howdah_postgres::Settings;
use howdah_postgres::files::locales::Locales;
use howdah_postgres::inspection::finding::Finding;
use howdah_postgres::process::binaries;
use howdah_postgres::upkeep::pooler::IS_LOOKUP_DATABASE;

use super::listed;
use super::relations::{IS_USERS, has_contents_sql};
use super::tools::Tools;

/// A route, or `None` for an import while nobody writes.
pub type Way = Option<Route>;

const IMPORT: Way = None;
const PHYSICAL: Way = Some(Route::Physical);
const LOGICAL: Way = Some(Route::Logical);
pub const ALL_WAYS: &[Way] = &[PHYSICAL, LOGICAL, IMPORT];

/// The beginning of a note that is no warning, because nearly every source has the superuser `postgres`.
const RESERVED_LOGINS: &str = "in the production mode only the members can log in as";
pub(crate) const DUMPS: &[Way] = &[LOGICAL, IMPORT];
const LIVE: &[Way] = &[PHYSICAL, LOGICAL];

/// The member that would take the copy.
#[derive(Debug)]
pub struct Here<'a> {
    pub settings: &'a Settings,
    pub version: PgVersion,
    /// The extensions that are installed, if that is known.
    pub extensions: Option<BTreeSet<String>>,
    pub is_production: bool,
    /// The name of the move, whose own leftovers at the source are no obstacle.
    pub name: Option<&'a str>,
    /// The `application_name`s under which the members would stream on the physical route.
    pub names_at_source: &'a [String],
}

/// Lists the extensions that belong to these programs, without a server. Returns `None` if their directory is in none of the usual places.
pub async fn installed_extensions(
    settings: &Settings,
    version: PgVersion,
) -> Option<BTreeSet<String>> {
    let mut ask = settings.tool("pg_config");
    ask.arg("--sharedir");
    let asked = binaries::run_checked(ask).await.ok();
    let places = asked.map(|it| it.trim().to_owned()).into_iter();
    let mut places = places.chain([format!("/usr/share/postgresql/{}", version.major())]);
    let files =
        places.find_map(|place| std::fs::read_dir(Path::new(&place).join("extension")).ok())?;
    let names = files.flatten().filter_map(|file| {
        Some(
            file.file_name()
                .to_str()?
                .strip_suffix(".control")?
                .to_owned(),
        )
    });
    Some(names.collect())
}

/// One database of the source that can be copied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Database {
    pub name: String,
    /// `LC_COLLATE` and `LC_CTYPE`.
    locales: [String; 2],
    pub bytes: u64,
    pub encoding: String,
    /// The login has the rights of the owner.
    is_owned: bool,
    is_empty: bool,
}

impl Database {
    /// A logical move leaves `postgres` alone while it is empty, because the source's own agent may need it. It could not fence another's database.
    fn is_followed(&self) -> bool {
        !self.is_empty || (self.is_owned && self.name != "postgres")
    }
}

#[derive(Debug, Clone)]
pub struct Extension {
    pub database: String,
    pub name: String,
    pub version: String,
}

/// What was found at the source.
#[derive(Debug)]
pub struct SourceInventory {
    pub tools: Tools,
    databases: Vec<Database>,
    pub is_superuser: bool,
    settings: BTreeMap<String, super::server_settings::Setting>,
    /// The extensions in the databases.
    pub extensions: Vec<Extension>,
    findings: Vec<(&'static [Way], Finding)>,
}

impl SourceInventory {
    /// Examines the source for these ways. `wanted` are the databases to copy, or all if it is empty.
    pub async fn take(
        tools: Tools,
        wanted: &[String],
        here: &Here<'_>,
        ways: &[Way],
    ) -> anyhow::Result<SourceInventory> {
        let is_superuser = tools.column(&tools.first, "SHOW is_superuser").await? == ["on"];
        let mut inventory = SourceInventory {
            tools,
            databases: Vec::new(),
            is_superuser,
            settings: BTreeMap::new(),
            extensions: Vec::new(),
            findings: Vec::new(),
        };
        let theirs = inventory.tools.version;
        if theirs.first_of_major() > here.version.first_of_major() {
            inventory.block(
                ALL_WAYS,
                format!(
                    "it runs PostgreSQL {}, which this member's tools (version {}) cannot read: use an image or binaries of the newer version",
                    theirs.major(),
                    here.version.major()
                ),
            );
            return Ok(inventory);
        }
        inventory.find_databases(wanted).await?;
        inventory.check_locales().await;
        inventory.check_contents(here).await?;
        // A provider may hide the catalogs that these read, and the copy does not need them.
        let looks = [
            ("roles", inventory.check_roles(here).await),
            (
                "slots and subscriptions",
                inventory.check_neighbours().await,
            ),
            ("settings", inventory.check_settings().await),
        ];
        for (what, outcome) in looks {
            if let Err(error) = outcome {
                inventory.note(
                    ALL_WAYS,
                    format!("the source's {what} could not be checked: {error:#}"),
                );
            }
        }
        inventory.check_space(&here.settings.data_dir);
        if ways.iter().any(Option::is_some) {
            inventory.check_routes(here, wanted, ways).await?;
        }
        Ok(inventory)
    }

    /// The databases that this way copies.
    #[must_use]
    pub fn databases(&self, way: Way) -> Vec<Database> {
        let copied = self
            .databases
            .iter()
            .filter(|it| way != LOGICAL || it.is_followed());
        copied.cloned().collect()
    }

    pub fn findings(&self, way: Way) -> impl Iterator<Item = &Finding> {
        let applying = self
            .findings
            .iter()
            .filter(move |(ways, _)| ways.contains(&way));
        applying.map(|(_, finding)| finding)
    }

    /// Logs what will be missing or different.
    ///
    /// # Errors
    /// Lists all that stands in this way.
    pub(crate) fn approve(&self, way: Way) -> anyhow::Result<()> {
        let (blocking, notes): (Vec<_>, Vec<_>) = self.findings(way).partition(|it| it.blocks);
        if !blocking.is_empty() {
            bail!(
                blocking
                    .iter()
                    .map(|it| it.text.as_str())
                    .collect::<Vec<_>>()
                    .join(". Also, ")
            );
        }
        for note in notes {
            let line = format!("import from {}: {}", self.tools.from, note.text);
            match note.text.starts_with(RESERVED_LOGINS) {
                true => tracing::info!("{line}"),
                false => tracing::warn!("{line}"),
            }
        }
        Ok(())
    }

    pub fn block(&mut self, ways: &'static [Way], text: impl Into<String>) {
        self.findings.push((
            ways,
            Finding {
                text: text.into(),
                blocks: true,
            },
        ));
    }

    pub fn note(&mut self, ways: &'static [Way], text: impl Into<String>) {
        self.findings.push((
            ways,
            Finding {
                text: text.into(),
                blocks: false,
            },
        ));
    }

    /// Runs a query about the whole server, and returns its column.
    async fn ask(&self, query: &str) -> anyhow::Result<Vec<String>> {
        self.tools.column(&self.tools.first, query).await
    }

    /// Like [`SourceInventory::ask`], and joins the names for a message. Returns `None` if there are none.
    async fn names(&self, query: &str) -> anyhow::Result<Option<String>> {
        self.names_in(&self.tools.first, query).await
    }

    async fn names_in(&self, database: &str, query: &str) -> anyhow::Result<Option<String>> {
        let names = self.tools.column(database, query).await?;
        Ok((!names.is_empty()).then(|| listed(&names)))
    }

    async fn find_databases(&mut self, wanted: &[String]) -> anyhow::Result<()> {
        let query = format!("SELECT datname, datcollate, datctype, pg_encoding_to_char(encoding), pg_has_role(datdba, 'USAGE'), datallowconn AND datconnlimit <> -2,
                has_database_privilege(oid, 'CONNECT') FROM pg_database WHERE datname <> 'template0' AND NOT {IS_LOOKUP_DATABASE} ORDER BY datname");
        let found = self.tools.rows(&self.tools.first, &query).await?;
        let is_there = |name: &&String| {
            *name != "template1" && found.iter().any(|row| row.first() == Some(name))
        };
        for absent in wanted.iter().filter(|name| !is_there(name)) {
            self.block(ALL_WAYS, format!("there is no database {absent}"));
        }
        for row in found {
            let [
                name,
                collate,
                ctype,
                encoding,
                is_owned,
                is_open,
                may_connect,
            ] = <[String; 7]>::try_from(row)
                .ok()
                .context("the source's list of databases is malformed")?;
            let (is_owned, is_wanted) = (is_owned == "t", wanted.contains(&name));
            if !wanted.is_empty() && !is_wanted {
                continue;
            }
            let look = format!(
                "SELECT pg_database_size(current_database()), EXISTS ({})",
                has_contents_sql()
            );
            let looked = match (&*is_open, &*may_connect) {
                ("t", "t") => match self.tools.column(&name, &look).await {
                    Ok(looked) => Ok(looked),
                    Err(error) if error.to_string().contains("pg_hba.conf") => {
                        Err("the source's pg_hba.conf refuses the login there")
                    }
                    // Nothing depends on the template, and a pooler may not offer it.
                    Err(_) if name == "template1" => continue,
                    Err(error) => return Err(error.context(format!("look at the database {name}"))),
                },
                ("t", _) => Err("the login may not connect to it"),
                (_, _) => Err("it accepts no connections"),
            };
            let is_empty = looked
                .as_ref()
                .is_ok_and(|it| it.last().is_some_and(|it| it == "f"));
            match looked {
                Ok(_) if name == "template1" && !is_empty => {
                    self.note(DUMPS, "what has been added to template1 is not copied; create it there again");
                }
                _ if name == "template1" => {}
                Ok(looked) => self.databases.push(Database {
                    bytes: looked.first().and_then(|it| it.parse().ok()).unwrap_or(0),
                    locales: [collate, ctype],
                    name,
                    encoding,
                    is_owned,
                    is_empty,
                }),
                Err(why) if is_wanted || (is_owned && is_open == "t") => self.block(
                    ALL_WAYS,
                    format!("the database {name} cannot be copied, because {why}; change that, or name the others in PATRONI_IMPORT_DATABASES"),
                ),
                Err(why) => self.note(DUMPS, format!("the database {name} is left out, because {why}")),
            }
        }
        Ok(())
    }

    async fn check_locales(&mut self) {
        let Some(there) = Locales::of_this_system().await else {
            return;
        };
        for Database { name, locales, .. } in self.databases.clone() {
            if let Some(locale) = locales.iter().find(|locale| !there.have(locale)) {
                self.block(
                    ALL_WAYS,
                    format!("its database {name} has the locale {locale:?}, which this system lacks: add it to the image (`locale -a` lists the available ones)"),
                );
            }
        }
    }

    async fn check_contents(&mut self, here: &Here<'_>) -> anyhow::Result<()> {
        const UNREADABLE_OBJECTS: &str = "SELECT oid FROM pg_largeobject_metadata WHERE current_setting('lo_compat_privileges') = 'off' AND NOT EXISTS (
            SELECT 1 FROM aclexplode(coalesce(lomacl, acldefault('L', lomowner))) WHERE privilege_type = 'SELECT' AND (grantee = 0 OR pg_has_role(grantee, 'USAGE')))";

        const HIDDEN_MAPPINGS: &str = "SELECT format('%s on %s', usename, srvname) FROM pg_user_mappings WHERE umoptions IS NULL ORDER BY 1";

        let unreadable = format!(
            "SELECT c.oid::regclass FROM pg_class c WHERE ({IS_USERS} OR c.oid IN (SELECT unnest(extconfig) FROM pg_extension)) AND CASE WHEN relkind IN ('r', 'S', 'p')
                THEN NOT has_table_privilege(c.oid, 'SELECT') OR NOT has_schema_privilege(relnamespace, 'USAGE') OR (relkind = 'r' AND row_security_active(c.oid)) END ORDER BY 1"
        );
        let mut lacking: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for Database { name, .. } in self.databases.clone() {
            let found = self
                .tools
                .rows(&name, "SELECT extname, extversion FROM pg_extension")
                .await?;
            for [extension, version] in found
                .into_iter()
                .filter_map(|it| <[String; 2]>::try_from(it).ok())
            {
                self.extensions.push(Extension {
                    database: name.clone(),
                    name: extension.clone(),
                    version,
                });
                if extension == "pg_cron" {
                    self.note(ALL_WAYS, format!("the members must preload pg_cron, and have the parameter cron.database_name = {name} from their first start"));
                    self.note(ALL_WAYS, format!("the database {name} has jobs of pg_cron; they run here once the cluster admits clients, so make sure that the source stops running them"));
                }
                if here
                    .extensions
                    .as_ref()
                    .is_some_and(|it| !it.contains(&extension))
                {
                    lacking.entry(extension).or_default().push(name.clone());
                }
            }
            if !self.is_superuser
                && self.tools.version >= PgVersion(90_500)
                && let Some(tables) = self.names_in(&name, &unreadable).await?
            {
                self.block(DUMPS, format!("the login cannot read all rows of these in the database {name}: {tables}; make it a member of their owners, and give it BYPASSRLS for row security"));
            }
            if !self.is_superuser
                && let Some(mappings) = self.names_in(&name, HIDDEN_MAPPINGS).await?
            {
                self.note(DUMPS, format!("these user mappings of the database {name} arrive without their options, such as a password, which only a superuser can read: {mappings}; set them with ALTER USER MAPPING on the new leader, or their foreign tables fail"));
            }
            if !self.is_superuser
                && let Some(objects) = self.names_in(&name, UNREADABLE_OBJECTS).await?
            {
                self.block(DUMPS, format!("the login cannot read these large objects in the database {name}: {objects}; make it a member of their owners"));
            }
        }
        if here.extensions.is_none() {
            self.note(ALL_WAYS, "the extensions were not checked, because this system's directory of extensions was not found");
        }
        if !lacking.is_empty() {
            let list: Vec<String> = lacking
                .iter()
                .map(|(extension, databases)| format!("{extension} (in {})", databases.join(", ")))
                .collect();
            self.block(ALL_WAYS, format!("this member lacks extensions that it uses: {}; install them, or drop them there first", list.join("; ")));
        }
        Ok(())
    }

    async fn check_roles(&mut self, here: &Here<'_>) -> anyhow::Result<()> {
        let logins = self
            .ask("SELECT rolname FROM pg_roles WHERE rolcanlogin ORDER BY 1")
            .await?;
        if !self.is_superuser {
            let logins = listed(&logins);
            self.note(DUMPS, format!("the roles are imported without their passwords, which only a superuser can read: {logins}; set them with ALTER ROLE on the new leader"));
        }
        let with_md5 = "SELECT rolname FROM pg_authid WHERE rolcanlogin AND rolpassword LIKE 'md5%' ORDER BY 1";
        // Some providers hide the table even from their superusers.
        if self.is_superuser
            && let Ok(Some(roles)) = self.names(with_md5).await
        {
            self.note(ALL_WAYS, format!("these roles have MD5 passwords, which the usual rules of a new cluster refuse: {roles}; set them again with password_encryption = 'scram-sha-256'"));
        }
        let own =
            [&here.settings.superuser, &here.settings.replication].map(|it| it.username.as_ref());
        let shared: Vec<String> = logins
            .into_iter()
            .filter(|it| own.contains(&Some(it)))
            .collect();
        if here.is_production && !shared.is_empty() {
            let shared = listed(&shared);
            self.note(
                ALL_WAYS,
                format!("{RESERVED_LOGINS} {shared}; give applications a role of their own"),
            );
        }
        let read_only =
            "SELECT DISTINCT pg_get_userbyid(setrole) FROM pg_db_role_setting, unnest(setconfig) it
            WHERE setrole <> 0 AND it ~* '^default_transaction_read_only=(on|t|y|1)' ORDER BY 1";
        if let Some(roles) = self.names(read_only).await? {
            self.note(ALL_WAYS, format!("these roles are read-only by default, and stay so: {roles}; ALTER ROLE … RESET default_transaction_read_only lets one write"));
        }
        Ok(())
    }

    /// Names the source's ties to other servers and to its disks.
    async fn check_neighbours(&mut self) -> anyhow::Result<()> {
        if let Some(spaces) = self
            .names("SELECT spcname FROM pg_tablespace WHERE spcname !~ '^pg_' ORDER BY 1")
            .await?
        {
            self.note(
                DUMPS,
                format!("the contents of these tablespaces move into the data directory: {spaces}"),
            );
            self.note(&[PHYSICAL], format!("every member needs an empty directory at the path of each of these tablespaces: {spaces}"));
        }
        if !self.tools.version.at_least(10) {
            return Ok(());
        }
        let slots = "SELECT slot_name FROM pg_replication_slots WHERE NOT temporary AND slot_name !~ '^howdah_move' ORDER BY 1";
        if let Some(slots) = self.names(slots).await? {
            self.note(ALL_WAYS, format!("these replication slots do not move: {slots}; their consumers have to begin anew here"));
        }
        if let Some(subscriptions) = self
            .names("SELECT subname FROM pg_subscription ORDER BY 1")
            .await?
        {
            self.note(DUMPS, format!("these subscriptions of the source do not run here: {subscriptions}; set them up again afterwards"));
            self.note(&[PHYSICAL], format!("these subscriptions go on here after the cutover: {subscriptions}; their publishers must admit the members"));
        }
        Ok(())
    }

    fn check_space(&mut self, data_dir: &Path) {
        let needed: u64 = self.databases.iter().map(|it| it.bytes).sum();
        let volume = data_dir
            .ancestors()
            .find_map(|it| rustix::fs::statvfs(it).ok());
        let free = volume.map(|it| it.f_bavail.saturating_mul(it.f_frsize));
        if let Some(free) = free.filter(|free| *free < needed) {
            let (needed, free) = (ByteSize(needed), ByteSize(free));
            self.note(ALL_WAYS, format!("the databases take {needed} at the source, and only {free} are free here; use a larger volume"));
        }
    }
}
