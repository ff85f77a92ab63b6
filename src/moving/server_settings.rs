//! Reads the settings of the source's server as a client gets them, wherever they were set.

use std::collections::BTreeMap;

use super::CONTROL_DATABASE;
use super::tools::Tools;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// It changes what a statement does.
    Behaviour,
    /// It changes how fast, or depends on what the host has.
    Tuning,
    /// An application or an extension has defined it. Its value may be a secret.
    Custom,
    /// Paths, TLS, logging, archiving and replication.
    OfHost,
}

#[derive(Debug, Clone)]
pub(crate) struct Setting {
    /// As `SHOW` prints it.
    pub value: String,
    /// A file, the command line or the environment has set it.
    pub is_set: bool,
    /// It is set, and not to PostgreSQL's default.
    pub is_changed: bool,
    pub kind: Kind,
}

fn kind_of(name: &str, category: &str) -> Kind {
    let begins = |text: &str, all: &[&str]| all.iter().any(|it| text.starts_with(it));
    if name.contains('.') {
        Kind::Custom
    } else if begins(
        name,
        &[
            "lc_messages",
            "dynamic_",
            "shared_buffers",
            "max_stack",
            "transaction_isolation",
            "transaction_read",
            "transaction_defer",
        ],
    ) {
        Kind::OfHost
    } else if begins(
        name,
        &[
            "default_table",
            "temp_tablespaces",
            "default_transaction_read_only",
            "session_replication_role",
            "vacuum_",
        ],
    ) {
        Kind::Tuning
    } else if name.starts_with("lc_")
        || begins(
            category,
            &[
                "Client Connection Defaults / Statement",
                "Version and Platform",
            ],
        )
    {
        Kind::Behaviour
    } else if begins(
        category,
        &[
            "Client Connection",
            "Query Tuning",
            "Resource Usage",
            "Autovacuum",
            "Vacuuming",
            "Lock Management",
        ],
    ) {
        Kind::Tuning
    } else {
        Kind::OfHost
    }
}

/// Returns the settings by their names in lower case. Only a superuser finds those that PostgreSQL does not list, or that its own session overrides.
pub(crate) async fn read(tools: &Tools) -> anyhow::Result<BTreeMap<String, Setting>> {
    const LISTED: &str = "SELECT pg_catalog.lower(name), pg_catalog.current_setting(name), setting, boot_val, source, category FROM pg_catalog.pg_settings";
    const WRITTEN: &str = r#"SELECT lower(name), setting FROM pg_file_settings WHERE applied
        UNION ALL SELECT lower(translate(it[1], '-', '_')), it[2] FROM regexp_split_to_table(pg_read_file('postmaster.opts'), '"? "|"\s*$') word,
            regexp_matches(word, '^(?:--|-c)?([[:alnum:]_.-]+)=(.*)') it"#;

    // The template has no settings of its own as a rule, but a pooler may not offer it.
    let listed = match tools.rows_as_client(CONTROL_DATABASE, LISTED).await {
        Ok(rows) => rows,
        Err(_) => tools.rows_as_client(&tools.first, LISTED).await?,
    };
    let (mut all, mut overridden) = (BTreeMap::new(), BTreeMap::new());
    let listed: Vec<[String; 6]> = listed
        .into_iter()
        .filter_map(|it| it.try_into().ok())
        .collect();
    // The source translates its categories. A setting that this version lacks gets that of one beside it.
    let english = tools.categories().await?;
    let beside: BTreeMap<_, _> = listed
        .iter()
        .filter_map(|[name, .., category]| Some((category.clone(), english.get(name)?)))
        .collect();
    for [name, value, raw, default, source, category] in listed {
        let category = english
            .get(&name)
            .or(beside.get(&category).copied())
            .unwrap_or(&category);
        let (kind, is_set) = (
            kind_of(&name, category),
            matches!(
                &*source,
                "configuration file" | "command line" | "environment variable" | "global"
            ),
        );
        if is_set || matches!(&*source, "default" | "override") {
            all.insert(
                name,
                Setting {
                    value,
                    is_set,
                    is_changed: is_set && raw != default,
                    kind,
                },
            );
        } else {
            overridden.insert(name, kind);
        }
    }
    if tools.column(&tools.first, "SHOW is_superuser").await? == ["on"] {
        // The command line comes last, and wins.
        let written = tools
            .rows(&tools.first, WRITTEN)
            .await
            .unwrap_or_default()
            .into_iter()
            .rev();
        for [name, value] in written.filter_map(|it| <[String; 2]>::try_from(it).ok()) {
            let kind = overridden
                .get(&name)
                .copied()
                .unwrap_or_else(|| kind_of(&name, ""));
            all.entry(name).or_insert(Setting {
                value,
                is_set: true,
                is_changed: true,
                kind,
            });
        }
    }
    Ok(all)
}
