//! Compares what each of the source's logins gets on both sides: admission, settings, rights and ownership.

use std::collections::{BTreeMap, BTreeSet};

use howdah_config::hba::{self, HostRule};
use howdah_postgres::Settings;
use howdah_postgres::sql::{Session, SqlError, Target};
use howdah_postgres::upkeep::pooler;

use super::relations::IS_USERS;
use super::server_settings::{Kind, Setting};
use super::subscription::Pair;
use super::{CONTROL_DATABASE, catalog, listed, texts};

/// A role that may connect to the session's database.
struct Login {
    /// Its attributes, and the roles that it is a member of.
    rights: Vec<String>,
    /// What `ALTER ROLE` and `ALTER DATABASE` have set for it.
    settings: BTreeMap<String, String>,
    owns_tables: bool,
}

async fn logins(session: &Session) -> Result<BTreeMap<String, Login>, SqlError> {
    let query = format!(
        "SELECT rolname::text, array_remove(ARRAY[CASE WHEN rolsuper THEN 'SUPERUSER' END, CASE WHEN rolcreaterole THEN 'CREATEROLE' END,
                CASE WHEN rolcreatedb THEN 'CREATEDB' END, CASE WHEN rolreplication THEN 'REPLICATION' END, CASE WHEN rolbypassrls THEN 'BYPASSRLS' END,
                'CONNECTION LIMIT ' || nullif(rolconnlimit, -1)], NULL)
            || ARRAY(SELECT '+' || g.rolname FROM pg_roles g WHERE NOT r.rolsuper AND g.oid IN (SELECT roleid FROM pg_auth_members) AND g.oid <> r.oid
                AND pg_has_role(r.oid, g.oid, 'MEMBER') ORDER BY g.rolname),
            ARRAY(SELECT unnest(setconfig) FROM pg_db_role_setting WHERE setrole IN (0, r.oid) AND setdatabase IN (0, d.oid) ORDER BY setrole, setdatabase),
            r.oid IN (SELECT relowner FROM pg_class c WHERE relkind IN ('r', 'p') AND {IS_USERS})
        FROM pg_roles r, pg_database d WHERE datname = current_database() AND rolcanlogin AND has_database_privilege(r.oid, d.oid, 'CONNECT')
            AND coalesce(rolvaliduntil > now(), true) AND rolname !~ '^howdah_load_'"
    );
    let rows = session.query(&query, &[]).await?;
    let logins = rows.iter().map(|row| {
        let settings = row
            .get::<_, Vec<&str>>(2)
            .into_iter()
            .filter_map(|it| it.split_once('='));
        let settings = settings
            .map(|(name, value)| (name.to_lowercase(), value.to_owned()))
            .collect();
        (
            row.get(0),
            Login {
                rights: row.get(1),
                settings,
                owns_tables: row.get(3),
            },
        )
    });
    Ok(logins.collect())
}

async fn map(session: &Session, query: &str) -> Result<BTreeMap<String, String>, SqlError> {
    Ok(session
        .query(query, &[])
        .await?
        .iter()
        .map(|row| (row.get(0), row.get(1)))
        .collect())
}

/// Returns `None` if the login may not read them.
async fn passwords(session: &Session) -> Result<Option<BTreeMap<String, String>>, SqlError> {
    if texts(
        session,
        "SELECT 1 WHERE has_table_privilege('pg_authid', 'SELECT')",
    )
    .await?
    .is_empty()
    {
        return Ok(None);
    }
    Ok(Some(
        map(
            session,
            "SELECT rolname::text, rolpassword FROM pg_authid WHERE rolpassword IS NOT NULL",
        )
        .await?,
    ))
}

/// The first line of pg_hba.conf that admits the role from some address, as its fields. A client's address is not known here.
fn admitting_rule(
    rules: &[String],
    database: &str,
    role: &str,
    rights: &[String],
) -> Option<Vec<String>> {
    // A pattern or a file may name anything. Quotes turn a keyword, a group or a file into a name, and leave a pattern as it is.
    let lists = |list: &str, wanted: &str, is_keyword_for_it: &dyn Fn(&str) -> bool| {
        hba::items(list).any(|item| {
            let name = hba::name(item);
            item == "all"
                || item.starts_with('@')
                || name.starts_with('/')
                || name == wanted
                || is_keyword_for_it(item)
        })
    };
    let is_its_group = |item: &str| {
        let group = item.strip_prefix('+').map(hba::name);
        group.is_some_and(|it| it == role || rights.contains(&format!("+{it}")))
    };
    let is_its_database = |item: &str| {
        (item == "sameuser" && role == database)
            || (item == "samerole" && is_its_group(&format!("+{database}")))
    };
    for fields in rules.iter().map(|it| hba::fields(it)) {
        let applies = |it: &HostRule| {
            lists(it.databases, database, &is_its_database) && lists(it.users, role, &is_its_group)
        };
        let Some(rule) = HostRule::of(&fields).filter(applies) else {
            continue;
        };
        if rule.method != "reject" {
            return Some(fields);
        }
        if rule.kind == "host" && matches!(rule.address, "all" | "0.0.0.0/0") {
            return None;
        }
    }
    None
}

/// Collects the differences of all databases.
pub(crate) struct Comparison<'a> {
    settings: &'a Settings,
    /// The lines of pg_hba.conf after the cutover.
    rules: &'a [String],
    /// The server's settings that matter, at the source and here.
    server: [BTreeMap<String, String>; 2],
    /// Whom or what each difference concerns.
    differences: BTreeMap<String, BTreeSet<String>>,
    /// The same for what the source's present sessions show, which may be gone a moment later.
    notes: BTreeMap<String, BTreeSet<String>>,
}

impl<'a> Comparison<'a> {
    /// # Errors
    /// The local server cannot be queried.
    pub(crate) async fn new(
        settings: &'a Settings,
        rules: &'a [String],
        theirs: BTreeMap<String, Setting>,
    ) -> Result<Comparison<'a>, SqlError> {
        const OURS: &str = "SELECT it, pg_catalog.current_setting(it, true) FROM pg_catalog.unnest($1::pg_catalog.text[]) it";

        let session = Box::pin(
            Target::local(settings)
                .database(CONTROL_DATABASE)
                .personal()
                .connect(),
        )
        .await?;
        // A standby refuses the serializable transactions that may be the default.
        session
            .execute("BEGIN ISOLATION LEVEL READ COMMITTED")
            .await?;
        let rows = session
            .query(OURS, &[&theirs.keys().collect::<Vec<_>>()])
            .await?;
        let mut ours: BTreeMap<String, String> = rows
            .iter()
            .filter_map(|row| Some((row.get(0), row.get::<_, Option<_>>(1)?)))
            .collect();
        let matters = |name: &str, it: &Setting| {
            (it.is_changed && it.kind != Kind::OfHost)
                || (it.kind == Kind::Behaviour && ours.contains_key(name))
        };
        let theirs: BTreeMap<_, _> = theirs
            .into_iter()
            .filter(|(name, it)| matters(name, it))
            .map(|(name, it)| (name, it.value))
            .collect();
        ours.retain(|name, _| theirs.contains_key(name));
        Ok(Comparison {
            settings,
            rules,
            server: [theirs, ours],
            differences: BTreeMap::new(),
            notes: BTreeMap::new(),
        })
    }

    fn differ(&mut self, what: impl Into<String>, subject: &str) {
        self.differences
            .entry(what.into())
            .or_default()
            .insert(subject.to_owned());
    }

    fn is_of_members(&self, role: &str) -> bool {
        let own = [&self.settings.superuser, &self.settings.replication]
            .into_iter()
            .chain(&self.settings.rewind);
        own.filter_map(|it| it.username.as_deref())
            .chain([pooler::ROLE])
            .any(|it| it == role)
    }

    /// `application` is the role and password that the members' variables give.
    pub(crate) async fn add(
        &mut self,
        pair: &Pair,
        application: Option<(&str, &str)>,
    ) -> Result<(), SqlError> {
        const SESSIONS: &str = "SELECT usename::text, coalesce(bool_or(NOT ssl), false)::text FROM pg_stat_activity LEFT JOIN pg_stat_ssl USING (pid)
            WHERE datname = current_database() AND client_addr IS NOT NULL AND usename IS NOT NULL AND application_name !~ '^(howdah.move|Patroni)' GROUP BY 1";

        let Pair {
            database,
            source,
            local,
        } = pair;
        let (theirs, ours) = tokio::try_join!(logins(source), logins(local))?;
        let (old_passwords, new_passwords) = tokio::try_join!(passwords(source), passwords(local))?;
        let (new_passwords, sessions) = (
            new_passwords.unwrap_or_default(),
            map(source, SESSIONS).await?,
        );
        for role in ours.keys().filter(|it| !theirs.contains_key(*it)) {
            if !self.is_of_members(role) {
                self.differ(
                    format!("these roles may log in to {database} here, and not at the source"),
                    role,
                );
            }
        }
        for (role, old) in &theirs {
            let Some(new) = ours.get(role) else {
                self.differ(
                    format!("these roles do not exist here, or may not log in to {database}"),
                    role,
                );
                continue;
            };
            let Some(rule) = admitting_rule(self.rules, database, role, &new.rights) else {
                self.differ(
                    format!("no access rule of this cluster admits these roles to {database}"),
                    role,
                );
                continue;
            };
            if self.is_of_members(role) {
                let what = "these roles are the members' own here, so their passwords stop working";
                if old.owns_tables {
                    self.differ(what, role);
                } else if sessions.contains_key(role) {
                    self.notes
                        .entry(what.to_owned())
                        .or_default()
                        .insert(role.clone());
                }
                continue;
            }
            if rule[0] == "hostssl" && sessions.get(role).is_some_and(|it| it == "true") {
                self.notes
                    .entry(
                        "this cluster requires TLS, and these roles have sessions without it"
                            .to_owned(),
                    )
                    .or_default()
                    .insert(role.clone());
            }
            let (before, after) = (
                old_passwords.as_ref().and_then(|it| it.get(role)),
                new_passwords.get(role),
            );
            let is_given = |stored: &String| {
                application.is_some_and(|(name, it)| {
                    name == role && howdah_config::superusers::is_password(stored, it) == Some(true)
                })
            };
            let method = HostRule::of(&rule).map_or("", |it| it.method);
            if method == "scram-sha-256" && !after.is_some_and(|it| it.starts_with("SCRAM"))
                || method == "md5" && after.is_none()
            {
                self.differ("these roles have no SCRAM password here", role);
            } else if before.is_some()
                && before != after
                && !(before.is_some_and(is_given) && after.is_some_and(is_given))
            {
                self.differ("the passwords of these roles were set on one side after the copy, and may differ", role);
            }
            self.add_rights(role, old, new);
            self.add_settings(database, role, [old, new]);
        }
        self.add_objects(pair).await
    }

    fn add_rights(&mut self, role: &str, old: &Login, new: &Login) {
        for (has, lacks, place) in [(old, new, "at the source"), (new, old, "here")] {
            for right in has.rights.iter().filter(|it| !lacks.rights.contains(it)) {
                let what = right.strip_prefix('+').map_or_else(
                    || format!("have {right}"),
                    |it| format!("are members of {it}"),
                );
                self.differ(format!("these roles {what} only {place}"), role);
            }
        }
    }

    fn add_settings(&mut self, database: &str, role: &str, logins: [&Login; 2]) {
        let [old, new] = [0, 1].map(|side| {
            self.server[side]
                .clone()
                .into_iter()
                .chain(logins[side].settings.clone())
                .collect::<BTreeMap<_, _>>()
        });
        for name in old.keys().chain(new.keys()).collect::<BTreeSet<_>>() {
            let [before, after] =
                [&old, &new].map(|it| it.get(name).map_or("not set", String::as_str));
            // Systems spell the same locale differently.
            let plain = |it: &str| {
                if name.starts_with("lc_") {
                    it.to_lowercase().replace('-', "")
                } else {
                    it.replace(", ", ",")
                }
            };
            if plain(before) == plain(after) {
                continue;
            }
            let place = if logins.iter().any(|it| it.settings.contains_key(name)) {
                format!(" in {database}")
            } else {
                String::new()
            };
            match name.contains('.') {
                true => self.differ(format!("{name} does not have the source's value here, for these roles{place}"), role),
                false => self.differ(format!("{name} is '{before}' at the source and '{after}' here, for these roles{place}"), role),
            }
        }
    }

    async fn add_objects(
        &mut self,
        Pair {
            database,
            source,
            local,
        }: &Pair,
    ) -> Result<(), SqlError> {
        let owners = format!(
            "SELECT 'the database', pg_get_userbyid(datdba)::text FROM pg_database WHERE datname = current_database()
            UNION ALL SELECT 'the schema ' || nspname, pg_get_userbyid(nspowner) FROM pg_namespace
                WHERE nspname !~ '^(pg_|information_schema$|howdah_move$)' AND oid NOT IN (SELECT objid FROM pg_depend WHERE deptype = 'e')
            UNION ALL SELECT c.oid::regclass::text, pg_get_userbyid(relowner) FROM pg_class c WHERE relkind IN ('r', 'p', 'v', 'm', 'S', 'f') AND {IS_USERS}"
        );
        let (theirs, ours) = tokio::try_join!(map(source, &owners), map(local, &owners))?;
        for (object, before) in &theirs {
            if let Some(after) = ours.get(object).filter(|it| *it != before) {
                self.differ(format!("in {database}, the owner of these is {before} at the source and {after} here"), object);
            }
        }
        if catalog::began_with_row_versions(local).await? {
            let definitions = format!(
                "SELECT indexrelid::regclass::text, pg_get_indexdef(indexrelid) FROM pg_index JOIN pg_class c ON c.oid = indrelid WHERE indisvalid AND relkind <> 't' AND {IS_USERS}
                UNION ALL SELECT concat(tgname, ' on ', tgrelid::regclass), pg_get_triggerdef(t.oid) FROM pg_trigger t JOIN pg_class c ON c.oid = tgrelid WHERE NOT tgisinternal AND {IS_USERS}"
            );
            let (theirs, ours) =
                tokio::try_join!(map(source, &definitions), map(local, &definitions))?;
            for (object, _) in theirs
                .iter()
                .filter(|(object, it)| ours.get(*object) != Some(it))
            {
                self.differ(
                    format!(
                        "in {database}, these indexes and triggers are defined differently here"
                    ),
                    object,
                );
            }
        }
        Ok(())
    }

    /// The differences, which the user must accept, and the notes.
    #[must_use]
    pub(crate) fn lines(self) -> [Vec<String>; 2] {
        [("Differs", self.differences), ("Note", self.notes)].map(|(label, all)| {
            all.into_iter()
                .map(|(what, subjects)| {
                    format!("{label}: {what}: {}", listed(&Vec::from_iter(subjects)))
                })
                .collect()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quoted_name_may_have_spaces_and_commas() {
        let rules = [r#"hostssl "my shop" "ann,bob" all md5"#.to_owned()];
        assert!(admitting_rule(&rules, "my shop", "ann,bob", &[]).is_some());
        assert!(admitting_rule(&rules, "my shop", "ann", &[]).is_none());
    }

    #[test]
    fn quotes_keep_a_pattern_and_turn_a_keyword_into_a_name() {
        let admits = |rule: &str, database| {
            admitting_rule(&[rule.to_owned()], database, "ann", &["+staff".to_owned()]).is_some()
        };
        assert!(admits(r#"host "/^db\d{2,4}$" ann all md5"#, "db12"));
        assert!(admits(r#"host sameuser +"staff" all md5"#, "ann"));
        assert!(!admits(r#"host "sameuser" ann all md5"#, "ann"));
        assert!(!admits(r#"host all "+staff" all md5"#, "ann"));
    }

    #[test]
    fn a_role_is_admitted_by_its_name_or_a_group_unless_it_is_rejected_everywhere() {
        let rules = [
            "local all all trust",
            "host all all 10.0.0.0/8 reject",
            "host all banned all reject",
            "hostssl shop +staff,\"app\",banned all md5",
        ]
        .map(str::to_owned);
        let is_admitted = |database, role, rights: &[String]| {
            admitting_rule(&rules, database, role, rights).is_some()
        };
        assert!(
            is_admitted("shop", "app", &[]) && is_admitted("shop", "ann", &["+staff".to_owned()])
        );
        assert!(
            !is_admitted("other", "app", &[])
                && !is_admitted("shop", "ann", &[])
                && !is_admitted("shop", "banned", &[])
        );
    }
}
