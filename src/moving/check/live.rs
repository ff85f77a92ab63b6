//! What the two routes need beyond a copy.

use howdah_core::ha::listed_standbys;
use howdah_postgres::process::binaries::{self, ChildKind};

use super::{Database, Here, LIVE, LOGICAL, PHYSICAL, SourceInventory, Way, listed};
use crate::relations::{self, IS_USERS};
use crate::{CONTROL_DATABASE, Source, fence};

impl SourceInventory {
    pub(super) async fn check_routes(
        &mut self,
        here: &Here<'_>,
        wanted: &[String],
        ways: &[Way],
    ) -> anyhow::Result<()> {
        if !self.tools.version.at_least(12) {
            self.block(LIVE, "the source must run PostgreSQL 12 or later");
            return Ok(());
        }
        if self.ask("SELECT pg_is_in_recovery()").await? == ["t"] {
            self.block(
                LIVE,
                "the source is a standby; give the address of its primary",
            );
            return Ok(());
        }
        let reached = async {
            Source::new(&self.tools.from)?
                .session(CONTROL_DATABASE)
                .await
        };
        if let Err(error) = reached.await {
            self.block(LIVE, format!("{error:#}; a move needs a direct connection, without a pooler, and fences the other databases from {CONTROL_DATABASE}"));
        }
        if self.ask("SELECT 1 FROM pg_settings WHERE name = 'max_slot_wal_keep_size' AND setting <> '-1'").await?.is_empty() {
            self.note(LIVE, "the move limits the WAL that it holds at the source only while this cluster runs; set max_slot_wal_keep_size there, from PostgreSQL 13 on");
        }
        if self
            .names("SELECT 1 FROM pg_stat_activity WHERE application_name ~ '^Patroni'")
            .await?
            .is_some()
        {
            self.note(&[LOGICAL], "the source's own agent may drop the move's slots, or restart its standbys to copy them; add `ignore_slots: [{plugin: pgoutput}]` to that cluster's configuration");
            if self
                .databases
                .iter()
                .any(|it| it.name == "postgres" && !it.is_empty)
            {
                self.note(LIVE, "the cutover closes the database postgres, which the source's own agent uses; run `patronictl pause` there before it");
            }
        }
        self.check_synchronous_standbys(here).await?;
        if let Some(slots) = self.names("SELECT slot_name FROM pg_replication_slots WHERE active AND database IS NOT NULL AND slot_name !~ '^howdah_move'").await? {
            self.note(LIVE, format!("the cutover disconnects the consumers of these slots, which may miss the last changes: {slots}"));
        }
        self.note(LIVE, "there is no way back after the cutover: the source stays closed, and does not get what is written here");
        if ways.contains(&PHYSICAL) {
            self.check_physical(here, wanted).await?;
        }
        if ways.contains(&LOGICAL) {
            self.check_logical(here).await?;
        }
        Ok(())
    }

    /// Checks that the source would not count the move as a synchronous standby. No failover at the source can elect the move, so it would lose the
    /// commits that only the move has confirmed.
    async fn check_synchronous_standbys(&mut self, here: &Here<'_>) -> anyhow::Result<()> {
        let mut lists = self.ask("SHOW synchronous_standby_names").await?;
        // The next reload brings what the files have, which only some logins may read.
        let written = self.ask("SELECT setting FROM pg_file_settings WHERE name = 'synchronous_standby_names' AND applied").await;
        lists.extend(written.unwrap_or_default());
        let listed: Vec<String> = lists.iter().flat_map(|it| listed_standbys(it)).collect();
        // A subscription streams under its own name.
        let subscription = ["howdah_move".to_owned()];
        for (way, ours) in [
            (&[PHYSICAL], here.names_at_source),
            (&[LOGICAL], &subscription[..]),
        ] {
            let is_ours = |name: &&String| {
                *name == "*" || ours.iter().any(|it| it.eq_ignore_ascii_case(name))
            };
            if let Some(name) = listed.iter().find(is_ours) {
                self.block(way, format!("synchronous_standby_names at the source has {name}, so the move would confirm the source's commits, and a failover there could lose them; list only the source's own standbys there, by their application_name in pg_stat_replication, and reload it"));
            }
        }
        Ok(())
    }

    /// Whether the source accepts a replication connection of this kind.
    async fn replicates(&self, kind: &str, with_password: bool) -> bool {
        let mut psql = self.tools.command_with(
            "psql",
            &[("dbname", &self.tools.first), ("replication", kind)],
        );
        psql.args(["--no-psqlrc", "--command=IDENTIFY_SYSTEM"]);
        if !with_password {
            psql.env_remove("PGPASSWORD")
                .env("PGPASSFILE", "/nonexistent");
        }
        Box::pin(binaries::run_checked(psql)).await.is_ok()
    }

    /// Checks that the source has room for this many slots and senders, and that no other move has begun with these databases.
    async fn check_room(
        &mut self,
        way: &'static [Way],
        here: &Here<'_>,
        slots: usize,
        senders: usize,
    ) -> anyhow::Result<()> {
        let others = format!(
            "FROM pg_replication_slots WHERE NOT starts_with(slot_name, '{}')",
            here.name.unwrap_or("-")
        );
        for (setting, used, needed) in [
            ("max_replication_slots", others.as_str(), slots),
            ("max_wal_senders", "FROM pg_stat_replication", senders),
        ] {
            let short = format!(
                "SELECT count(*) + {needed} {used} HAVING count(*) + {needed} > current_setting('{setting}')::int"
            );
            if let Some(wanted) = self.names(&short).await? {
                self.block(
                    way,
                    format!("set {setting} at the source to at least {wanted}, and restart it"),
                );
            }
        }
        let moves = format!(
            "SELECT coalesce(database, ''), slot_name {others} AND slot_name ~ '^howdah_move'"
        );
        let moved = self.databases(way[0]);
        let overlaps = |row: &&Vec<String>| {
            row.first()
                .is_some_and(|name| name.is_empty() || moved.iter().any(|it| it.name == *name))
        };
        if let Some(slot) = self
            .tools
            .rows(&self.tools.first, &moves)
            .await?
            .iter()
            .find(overlaps)
            .and_then(|row| row.last())
        {
            self.block(way, format!("another move has the slot {slot} at the source; cancel that move, or run `patronictl move clean` if its cluster is gone"));
        }
        Ok(())
    }

    async fn check_physical(&mut self, here: &Here<'_>, wanted: &[String]) -> anyhow::Result<()> {
        const WAY: &[Way] = &[PHYSICAL];
        let (theirs, ours) = (self.tools.version.major(), here.version.major());
        if theirs != ours {
            self.block(
                WAY,
                format!("the source runs PostgreSQL {theirs}, and this member {ours}"),
            );
            return Ok(());
        }
        if !self.is_superuser {
            self.block(WAY, "the login is not a superuser");
            return Ok(());
        }
        if !wanted.is_empty() {
            self.block(
                WAY,
                "it copies the whole server; leave out PATRONI_IMPORT_DATABASES",
            );
        } else if !self.databases.iter().any(|it| it.name == "postgres") {
            self.block(
                WAY,
                "the members need the database postgres; create or open it at the source",
            );
        }
        if let Some(closed) = self
            .names(
                "SELECT datname FROM pg_database WHERE NOT datallowconn AND datname <> 'template0'",
            )
            .await?
        {
            self.note(
                WAY,
                format!("these databases accept no connections, and arrive closed: {closed}"),
            );
        }
        if !self.replicates("true", true).await {
            self.block(WAY, "the source refuses a replication connection; add `host replication LOGIN ADDRESS scram-sha-256` to its pg_hba.conf for each member");
        }
        self.check_room(WAY, here, 3, 2).await?;
        let build = self.ask("SELECT version()").await?.concat();
        let architecture = std::env::consts::ARCH;
        if !build.contains(&format!(" on {architecture}")) {
            self.block(
                WAY,
                format!("this member runs on {architecture}, and the source is {build}"),
            );
        }
        let mut ask = binaries::command("getconf", ChildKind::Tool);
        ask.arg("GNU_LIBC_VERSION").kill_on_drop(true);
        let library = Box::pin(binaries::run_checked(ask))
            .await
            .unwrap_or_default();
        let library = library.split_whitespace().last().unwrap_or("unknown");
        let rules = "SELECT coalesce((SELECT pg_collation_actual_version(oid) FROM pg_collation WHERE collprovider = 'c' AND collname !~* '^(c|posix|ucs_basic)([.]|$)' LIMIT 1), 'unknown')
            WHERE EXISTS (SELECT FROM pg_database d WHERE datcollate !~* '^(c|posix)([.]|$)' AND coalesce(to_jsonb(d) ->> 'datlocprovider', 'c') = 'c')";
        if let Some(theirs) = self
            .names(rules)
            .await?
            .filter(|it| it != library || it == "unknown")
        {
            self.block(WAY, format!("the C library that sorts text has the version {theirs} at the source and {library} here, so its indexes could be wrong here"));
        }
        let unfit = self.ask("SELECT rolname FROM pg_roles WHERE NOT (rolcanlogin AND (rolreplication OR rolsuper))").await?;
        if let Some(role) = here
            .settings
            .replication
            .username
            .as_ref()
            .filter(|it| unfit.contains(it))
        {
            self.block(WAY, format!("the source's role {role} cannot replicate; choose another name with PATRONI_REPLICATION_USERNAME"));
        }
        if let Some(role) = &here.settings.superuser.username
            && !self
                .ask("SELECT rolname FROM pg_roles")
                .await?
                .contains(role)
        {
            self.note(WAY, format!("the source gets the members' superuser {role} for the time of the move, without a password; make sure that no rule of its pg_hba.conf admits strangers without one"));
        }
        let unlogged = format!(
            "SELECT c.oid::regclass FROM pg_class c WHERE relkind = 'r' AND relpersistence = 'u' AND {IS_USERS} ORDER BY 1"
        );
        for Database { name, .. } in self.databases.clone() {
            if let Some(tables) = self.names_in(&name, &unlogged).await? {
                self.note(WAY, format!("these unlogged tables of the database {name} are copied during the pause, and each later failover empties them: {tables}"));
                self.check_exposure(WAY, &name).await?;
            }
        }
        Ok(())
    }

    async fn check_exposure(&mut self, way: &'static [Way], database: &str) -> anyhow::Result<()> {
        let exposed = self
            .tools
            .column(database, &relations::exposed_sql(way == [PHYSICAL]))
            .await?;
        if !exposed.is_empty() {
            self.block(
                way,
                format!(
                    "in the database {database}, {}",
                    relations::exposure_remedy(&exposed)
                ),
            );
        }
        Ok(())
    }

    async fn check_logical(&mut self, here: &Here<'_>) -> anyhow::Result<()> {
        const WAY: &[Way] = &[LOGICAL];
        if !here.version.at_least(16) {
            self.block(WAY, "the members must run PostgreSQL 16 or later, which applies rows with the rights of their table's owner");
        }
        if self.ask("SHOW wal_level").await? != ["logical"] {
            self.block(WAY, "set wal_level = logical at the source, and restart it");
        }
        if !self.replicates("database", true).await {
            self.block(WAY, "the source refuses a replication connection; give the login the attribute REPLICATION, or the provider's role for it");
        } else if self.replicates("database", false).await {
            self.block(WAY, "the source asks for no password, by which a former leader is kept from the stream; require one for this login in its pg_hba.conf");
        }
        let databases = self.databases(LOGICAL);
        if databases.is_empty() {
            self.block(WAY, "there is no database to move");
        }
        self.check_room(WAY, here, 2 * databases.len(), databases.len())
            .await?;
        self.note(WAY, "a change of the schema cancels the move, so pause migrations and the upkeep of partitions. Later changes to roles and comments are not copied");
        self.note(WAY, "while a database is dumped, a TRUNCATE there waits for the end of the dump, and so do the table's other clients; pause such jobs until the move is following");
        let mut templates = self
            .ask("SELECT datname FROM pg_database WHERE datistemplate ORDER BY 1")
            .await?;
        templates.retain(|name| databases.iter().any(|it| it.name == *name));
        let such = match templates.is_empty() {
            true => String::new(),
            false => format!(", such as {}", listed(&templates)),
        };
        self.note(WAY, format!("the move keeps sessions in its databases, so the source cannot rename or drop one, or use one as the template of CREATE DATABASE{such}; pause that, or name only the others in PATRONI_IMPORT_DATABASES"));
        for database in &databases {
            self.check_tables(database).await?;
        }
        Ok(())
    }

    async fn check_tables(&mut self, database: &Database) -> anyhow::Result<()> {
        const WAY: &[Way] = &[LOGICAL];
        let name = &database.name;
        if !database.is_owned {
            self.block(WAY, format!("the login cannot fence the database {name}; make it a member of the owner, or name the others in PATRONI_IMPORT_DATABASES"));
            return Ok(());
        }
        let foreign = format!(
            "SELECT c.oid::regclass FROM pg_class c WHERE relkind = 'r' AND {IS_USERS} AND NOT pg_has_role(relowner, 'USAGE') ORDER BY 1"
        );
        if let Some(tables) = self.names_in(name, &foreign).await? {
            self.block(WAY, format!("the login cannot publish these tables of the database {name}: {tables}; make it a member of their owners"));
        }
        let unlockable = format!(
            "SELECT c.oid::regclass FROM pg_class c WHERE relkind = 'r' AND {IS_USERS} AND pg_has_role(relowner, 'USAGE')
            AND NOT has_table_privilege(c.oid, CASE WHEN current_setting('server_version_num')::int < 170000 THEN '' ELSE 'MAINTAIN, ' END || 'UPDATE, DELETE, TRUNCATE') ORDER BY 1"
        );
        if let Some(tables) = self.names_in(name, &unlockable).await? {
            self.block(WAY, format!("the login cannot lock these tables of the database {name}: {tables}; grant it UPDATE on them"));
        }
        self.check_exposure(WAY, name).await?;
        let tables = self.tools.rows(name, &relations::streaming_sql()).await?;
        let streamed = |how: &str| {
            let rows = tables
                .iter()
                .filter(|row| row.last().is_some_and(|it| it == how));
            let names: Vec<String> = rows.filter_map(|row| row.get(1).cloned()).collect();
            (!names.is_empty()).then(|| listed(&names))
        };
        if let Some(tables) = streamed("with a full identity") {
            self.note(WAY, format!("these tables of the database {name} have no usable key, and get REPLICA IDENTITY FULL for the time of the move: {tables}; give a large one a primary key if its rows change often"));
        }
        if let Some(tables) = streamed("not") {
            self.note(WAY, format!("these tables of the database {name} are unlogged or have rows that cannot be told apart, and are copied during the pause: {tables}; make a large one logged, with a primary key"));
        }
        let objects = "SELECT count(*) FROM pg_largeobject_metadata HAVING count(*) > 0";
        if let Some(count) = self.names_in(name, objects).await? {
            self.note(WAY, format!("the large objects of the database {name} ({count}) are all read during the pause; `patronictl move cutover --check` measures how long that takes"));
        }
        let stale = "SELECT oid::regclass FROM pg_class WHERE relkind = 'm' AND relispopulated AND EXISTS (SELECT FROM pg_class WHERE relforcerowsecurity) ORDER BY 1";
        if let Some(views) = self.names_in(name, stale).await? {
            self.note(WAY, format!("the database {name} forces row security, so these materialized views keep their contents from the time of the copy: {views}; refresh them after the cutover"));
        }
        let sessions = format!(
            "FROM pg_stat_activity a WHERE datname = current_database() AND {}",
            fence::MAY_WRITE
        );
        if let Some(users) = self
            .names_in(name, &fence::unendable_sql(&sessions))
            .await?
        {
            self.note(WAY, format!("the login may not end the sessions of {users} in the database {name}; close them before the cutover, or grant it pg_signal_backend"));
        }
        Ok(())
    }
}
