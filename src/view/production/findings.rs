//! Turns facts into findings, each with its remedy.

use std::collections::BTreeSet;

use howdah_config::dynamic::{Dynamic, SynchronousMode};
use howdah_core::cluster::{Cluster, CrossSite};
use howdah_core::lease::MAX_ROUND_TRIP;
use howdah_stores::voters::StoreNode;
use howdah_support::remedies::MD5_PASSWORD;

use super::clients::{
    BLOCKED_CLIENTS, BLOCKED_CLIENTS_REMEDY, FailedLogin, LoginFailure, PoolerState, Ports,
};
use super::{Facts, Server};
use crate::backups::document::{Backups, ForeignWal, Gap};
use crate::backups::remedies;

pub use super::{Finding, unchecked};

const MEGABYTE: u64 = 1 << 20;
/// The smallest `/dev/shm` that passes. Docker's default is 64 MB, which parallel queries exhaust.
const MIN_SHARED_MEMORY: u64 = 256 * MEGABYTE;
const FULL_PAGE_WRITES: &str = "full_page_writes";
const POOLER_IS_DOWN: &str = "the pooler is not running";
const NO_BACKUP: &str = "there is no backup yet";
const NO_TRIAL: &str = "no restore has been tried";
const WHERE_RULES_ARE_SET: &str = "PATRONI_POSTGRESQL_PG_HBA replaces the rules";

pub(super) fn finding(
    check: &'static str,
    problem: impl Into<String>,
    remedy: impl Into<String>,
) -> Finding {
    Finding {
        check,
        problem: problem.into(),
        remedy: remedy.into(),
    }
}

/// The findings about one member.
#[must_use]
pub fn of_member(api_url: &str, facts: &Facts) -> Vec<Finding> {
    let mut found = Vec::new();
    if let Some(ports) = &facts.open_ports {
        found.push(finding(
            "open-port",
            ports,
            "Finish the update of all members and nodes. If the embedded store has or had other clients, give them and every node PATRONI_RAFT_PASSWORD.",
        ));
    }
    if facts.are_commits_blocked {
        found.push(finding(
            "commits-wait",
            "commits wait, because no standby confirms them",
            "Bring a standby back. `patronictl explain` says why each is away, and how to go on without.",
        ));
    }
    found.extend(facts.stale_collations.iter().map(|problem| {
        finding(
            "collation",
            problem,
            "The leader also waits for absent members, the end of a pause or a move, and free space. Its log names duplicates and partitions, which you must mend.",
        )
    }));
    if let Some(problem) = &facts.lacking_locale {
        found.push(finding(
            "locale",
            problem,
            "Run this member from an image that has the locale.",
        ));
    }
    if let Some(problem) = &facts.vanishing_repository {
        found.push(finding(
            "backup",
            problem,
            "Copy that directory into a volume, and mount the volume there on every member.",
        ));
    }
    if let Some(problem) = &facts.full_disk {
        found.push(finding(
            "disk",
            problem,
            "Look for old copies of the data, inactive slots and a failing archive.",
        ));
    }
    if facts.store_is_open {
        found.push(finding(
            "open-store",
            "the store asks for no credential, so every host that reaches it can choose the leader",
            "Turn on the store's authentication, and give the members its password, token or client certificate.",
        ));
    }
    if facts.store_is_plain {
        found.push(finding(
            "store-tls",
            "the store is reached without TLS",
            "Turn on TLS in the store and in the members' settings for it.",
        ));
    }
    if !api_url.starts_with("https://") {
        found.push(finding(
            "api-tls",
            "the REST API has no TLS",
            "Set PATRONI_RESTAPI_CERTFILE and PATRONI_RESTAPI_KEYFILE.",
        ));
    }
    if !facts.is_synchronous {
        found.push(finding(
            "asynchronous",
            "commits are asynchronous, so a failover can lose the last ones",
            "Run `patronictl edit-config -s synchronous_mode=quorum`.",
        ));
    }
    match &facts.server {
        Ok(server) => {
            found.extend(of_server(server));
            found.extend(super::hazards::findings(
                &server.hazards,
                facts.is_synchronous,
            ));
        }
        Err(why) => found.push(unchecked("PostgreSQL", why)),
    }
    found.extend(of_ports(facts));
    let index_build = facts.server.as_ref().map_or(0, |it| it.index_build_memory);
    if let Some(size) = facts
        .shared_memory
        .filter(|size| *size < MIN_SHARED_MEMORY || *size <= index_build)
    {
        let enough = (index_build * 2).max(1024 * MEGABYTE) / MEGABYTE;
        found.push(finding(
            "shared-memory",
            format!("/dev/shm has only {} MB, so parallel queries and index builds can fail", size / MEGABYTE),
            format!("Start the container with --shm-size={enough}m (in Compose, shm_size), or enlarge the mount."),
        ));
    }
    found
}

/// What may be a mistake on this member, and may as well be meant. It does not fail the check.
#[must_use]
pub fn advice(facts: &Facts) -> Vec<String> {
    let mut lines = facts.advice.clone();
    let servers = facts.server.iter().filter(|_| facts.is_synchronous);
    let chosen = servers.flat_map(|it| super::hazards::advice(&it.hazards));
    lines.extend(chosen.map(|it| as_advice(&it)));
    if let Some(login) = &facts.failed_login {
        let (role, through) = (&login.role, &login.through);
        lines.extend(match &login.failure {
            LoginFailure::NoRule => login.has_address_rule.then(|| as_advice(&locked_out(login))),
            LoginFailure::ReadOnly => Some(format!("the role {role} cannot write through the {through}. Look for default_transaction_read_only in the settings of the role, the database and the cluster")),
            LoginFailure::Other(why) => Some(format!("the role {role} cannot log in through the {through}: {why}. The logs of this member and of the leader have more")),
        });
    }
    if facts
        .server
        .as_ref()
        .is_ok_and(|it| it.unsafe_settings.contains_key(FULL_PAGE_WRITES))
    {
        lines.push(format!(
            "{FULL_PAGE_WRITES} is off, which is safe only on a file system that never tears a page, such as ZFS, and rules pg_rewind out. \
             Otherwise run `patronictl edit-config -p {FULL_PAGE_WRITES}=on`"
        ));
    }
    if let Ok(server) = &facts.server
        && !server.md5_roles.is_empty()
        && (server.asks_for_scram || facts.ports.pooler.is_some())
    {
        let roles = server.md5_roles.join(", ");
        lines.push(format!(
            "these roles have an MD5 password: {roles}. {MD5_PASSWORD}"
        ));
    }
    let bypassed = facts
        .server
        .iter()
        .flat_map(|it| &it.access.not_behind_router);
    let bypassed: Vec<String> = bypassed.map(|line| format!("line {line}")).collect();
    if (facts.ports.has_router || facts.ports.pooler.is_some()) && !bypassed.is_empty() {
        lines.push(format!(
            "an address rule in pg_hba.conf admits no client of this member's router or pooler, because those arrive from the member's address ({}). \
             Add the same rule for the members' addresses, or let such clients use PostgreSQL's port",
            bypassed.join(", ")
        ));
    }
    lines
}

/// A finding as a line of [`advice`].
#[must_use]
pub fn as_advice(finding: &Finding) -> String {
    format!(
        "{}. {}",
        finding.problem,
        finding.remedy.trim_end_matches('.')
    )
}

/// Whether a move causes this until its cutover.
#[must_use]
pub fn is_due_to_move(finding: &Finding) -> bool {
    [POOLER_IS_DOWN, NO_BACKUP, NO_TRIAL].contains(&finding.problem.as_str())
        || finding.check == "archive-gap"
}

fn locked_out(login: &FailedLogin) -> Finding {
    let (role, database) = (&login.role, &login.database);
    finding(
        "application",
        format!(
            "the application is locked out of the {}: pg_hba.conf has no rule that admits {role} to the database {database} from a member's address, where its clients arrive from",
            login.through
        ),
        format!(
            "Add `hostssl {database} {role} all scram-sha-256` to postgresql.pg_hba, whose list replaces the default rule. Restrict addresses with a firewall, or turn that port off."
        ),
    )
}

/// The findings about the router and the pooler.
fn of_ports(facts: &Facts) -> Vec<Finding> {
    let Ports {
        has_router,
        pooler,
        blocks_clients,
    } = facts.ports;
    let mut found = Vec::new();
    if blocks_clients {
        found.push(finding(
            "pooler-waits",
            BLOCKED_CLIENTS,
            BLOCKED_CLIENTS_REMEDY,
        ));
    }
    match pooler {
        Some(PoolerState::LacksProgram) => found.push(finding(
            "pooler",
            "the pooler cannot run, because there is no PgBouncer 1.21 or later",
            "Install one, as the images for PostgreSQL 17 and later have, or turn the pooler off (in the production mode, PATRONI_POOLER_LISTEN=off).",
        )),
        Some(PoolerState::Down) => found.push(finding(
            "pooler",
            POOLER_IS_DOWN,
            "Unless the member has only just started, look for the reason in its log.",
        )),
        Some(PoolerState::LeaksSessions) => found.push(finding(
            "pooler-reset",
            "the pooler does not reset server connections between clients, so one can run another's unnamed statement (lib/pq, pg8000) and get its settings",
            "Move such applications to the router's port, and take server_reset_query_always out of PATRONI_POOLER_PARAMETERS, which turns this into errors.",
        )),
        Some(PoolerState::Sound) | None => {}
    }
    let login = facts.failed_login.as_ref();
    found.extend(
        login
            .filter(|it| it.failure == LoginFailure::NoRule && !it.has_address_rule)
            .map(locked_out),
    );
    if !facts.lost_pooler_rules.is_empty() {
        let lines = Vec::from_iter(facts.lost_pooler_rules.iter().map(usize::to_string));
        found.push(finding(
            "pooler-rules",
            format!("the pooler cannot follow pg_hba.conf (line {}), and may admit clients that it rejects", lines.join(", ")),
            "Write those rules with IP addresses. For a rule about TLS, set client_tls_sslmode: require in pooler.parameters. Or give PgBouncer its own, with auth_type: hba and auth_hba_file.",
        ));
    }
    let lines = facts.server.iter().flat_map(|it| &it.access.by_address);
    let lines: Vec<String> = lines.map(usize::to_string).collect();
    if has_router && !lines.is_empty() {
        let noun = if lines.len() == 1 { "line" } else { "lines" };
        found.push(finding(
            "client-addresses",
            format!(
                "pg_hba.conf's rules about addresses do not hold as written for clients of the router, which arrive from a member's address, and whose roles TLS hides ({noun} {})",
                lines.join(", ")
            ),
            "Give all listed IP addresses the same roles and method, or send such clients to the pooler or to PostgreSQL's port and keep them from the router with a firewall.",
        ));
    }
    found
}

fn of_server(server: &Server) -> Vec<Finding> {
    let mut found = Vec::new();
    if !server.placeholder_roles.is_empty() {
        found.push(finding(
            "published-password",
            format!("the password of {} is the sample configuration's placeholder", server.placeholder_roles.join(", ")),
            "Change it with ALTER ROLE … PASSWORD, and under postgresql.authentication on every member.",
        ));
    }
    if !server.ssl {
        found.push(finding("postgres-tls", "PostgreSQL has no TLS", "Set the parameters ssl, ssl_cert_file and ssl_key_file, and use hostssl in pg_hba.conf."));
    }
    let mut about = |check, lines: &BTreeSet<u32>, what: &str, remedy: &str| {
        let lines: Vec<String> = lines.iter().map(u32::to_string).collect();
        if !lines.is_empty() {
            let noun = if lines.len() == 1 { "line" } else { "lines" };
            let problem = format!("pg_hba.conf lets {what} ({noun} {})", lines.join(", "));
            found.push(finding(
                check,
                problem,
                format!("{remedy}; {WHERE_RULES_ARE_SET}."),
            ));
        }
    };
    let access = &server.access;
    if server.ssl {
        about(
            "plain-logins",
            &access.plain,
            "other hosts log in without TLS",
            "Use hostssl instead of host",
        );
    }
    about(
        "trust",
        &access.trust,
        "other hosts log in without a password",
        "Use scram-sha-256 instead of trust",
    );
    about(
        "superuser",
        &access.superuser,
        "a superuser log in from anywhere",
        "Admit superusers from the members' addresses, and reject them in the next line",
    );
    for (name, safe) in server
        .unsafe_settings
        .iter()
        .filter(|(name, _)| *name != FULL_PAGE_WRITES)
    {
        found.push(finding(
            "unsafe-setting",
            format!("{name} is not {safe}, so a power cut or a bad page can damage the data without a warning"),
            format!("Run `patronictl edit-config -p {name}={safe}`, and remove any other setting of it. Then run `sync` on every host."),
        ));
    }
    if !server.commits_wait {
        found.push(finding(
            "synchronous-commit",
            "synchronous_commit does not wait for a standby, so a failover can lose the last commits",
            "Run `patronictl edit-config -p synchronous_commit=on`, and remove any other setting of it.",
        ));
    }
    found
}

/// The finding about a member's data, which its document in the store describes.
#[must_use]
pub fn of_data(problem: &str) -> Finding {
    finding(
        "data",
        problem,
        "Take what you need from a kept copy, and move it away. Replace damaged pages with `patronictl reinit`, after a switchover if the member leads.",
    )
}

/// The findings about the logical slots whose consumers cannot continue.
#[must_use]
pub fn of_slots(cluster: &Cluster) -> Vec<Finding> {
    // Patroni publishes the same position for a slot that reserves no WAL yet.
    let is_ours = cluster
        .leader_member()
        .is_some_and(|it| it.instance.is_some());
    let lost = howdah_core::slots::lost::names(&cluster.status.slots).filter(|_| is_ours);
    let of_slot = |name: &String| {
        finding(
            "slot-lost",
            format!(
                "the logical slot {name} is invalidated or missing on the primary, so its consumer has lost changes"
            ),
            "Drop the slot if it exists, create it again on the primary, and let the consumer take a new snapshot.",
        )
    };
    lost.map(of_slot).collect()
}

/// The finding about a cluster that only its hosts' names have made a copy.
#[must_use]
pub fn of_presumed_copy(cluster: &Cluster) -> Option<Finding> {
    let wal = match cluster.primaries.presumed_copy()?.has_dropped_wal {
        true => "It has discarded its WAL",
        false => "It keeps its WAL, up to a tenth of the volume",
    };
    Some(finding(
        "presumed-copy",
        format!(
            "nothing is backed up to the original's archive, because continue-alone has taken this cluster for a copy by its hosts' names. {wal}"
        ),
        "If this is the original, run `patronictl continue-alone --replaces`. If it is a copy, run `patronictl continue-alone --copy`.",
    ))
}

/// The finding about the number of members.
#[must_use]
pub fn of_members(count: usize) -> Option<Finding> {
    let problem = match count {
        0 => "the cluster has no running member",
        1 => "the cluster has a single member, so nothing can take over from it",
        _ => return None,
    };
    Some(finding(
        "members",
        problem,
        "Run three members, on different hosts.",
    ))
}

/// Advice for a cluster whose elections survive fewer lost hosts than a majority of its members would.
#[must_use]
pub fn tolerance(cluster: &Cluster) -> Option<String> {
    // The settings decide, because `sync` also shrinks while members are down.
    let (dynamic, _) = Dynamic::read(&cluster.config.as_ref()?.data).ok()?;
    let follows_members = dynamic.synchronous_majority
        && dynamic.synchronous_mode == SynchronousMode::Quorum
        && dynamic.synchronous_cross_site == CrossSite::Any;
    if follows_members || dynamic.synchronous_mode == SynchronousMode::Off {
        return None;
    }
    let members = cluster.members.len();
    let (survived, possible) = (
        dynamic.synchronous_node_count.max(1) as usize,
        members.saturating_sub(1) / 2,
    );
    (1..possible).contains(&survived).then(|| {
        format!(
            "advice: only {survived} of the {members} hosts may fail at once if the leader's is among them; \
             `patronictl edit-config -s synchronous_node_count={possible}` makes that {possible}"
        )
    })
}

/// The findings about the nodes of the embedded store.
#[must_use]
pub fn of_voters(nodes: &[StoreNode]) -> Vec<Finding> {
    let voters = || nodes.iter().filter(|node| node.votes);
    let add = "Start another member or a `howdah raft-controller`";
    let mut found = Vec::new();
    match voters().count() {
        1 => found.push(finding("voters", "the store has a single voter, and stops with it", format!("{add}, until there are three voters."))),
        count if count % 2 == 0 => found.push(finding(
            "voters",
            format!("the store has {count} voters, an even number, which survives no more failures than {} would", count - 1),
            format!("{add}, or run `patronictl voters remove ADDRESS`."),
        )),
        _ => {}
    }
    for StoreNode { address, .. } in voters().filter(|node| !node.answers) {
        found.push(finding(
            "voter-down",
            format!("the voter {address} does not answer"),
            format!(
                "Start it, or run `patronictl voters remove {address}` if it is gone for good."
            ),
        ));
    }
    found
}

/// The findings about the leader's answer to `GET /backups`, which is `None` if backups are not configured.
#[must_use]
pub fn of_backups(report: Option<&Backups>) -> Vec<Finding> {
    let Some(report) = report else {
        return vec![finding(
            "backup",
            "Howdah takes no backups of this cluster",
            "Set PATRONI_BACKUP_REPOSITORY on every member.",
        )];
    };
    let mut found = Vec::new();
    if let Some(trouble) = &report.trouble {
        found.push(finding(
            "backup",
            format!("backups fail: {trouble}"),
            format!(
                "{}. Then run `patronictl backup now`.",
                remedies::of(trouble).unwrap_or(
                    "Look for lines with \"backups:\" in the leader's log, and remove their cause"
                )
            ),
        ));
    } else if report.newest().is_none() {
        found.push(finding("backup", NO_BACKUP, "Run `patronictl backup now`."));
    }
    for text in &report.left_out {
        found.push(finding(
            "backup",
            text,
            "Give that repository another path, or move the other cluster's stanza out of it. Then run `patronictl backup now`.",
        ));
    }
    for Gap { text, .. } in report.gaps.iter().filter(|it| it.needs_backup) {
        found.push(finding("archive-gap", text, "Run `patronictl backup now`."));
    }
    for ForeignWal { text, .. } in report.foreign.iter().filter(|it| !it.reviewed) {
        found.push(finding(
            "archive-foreign",
            text,
            "Make sure that no other cluster uses this stanza, and confirm this cluster's history with `patronictl backup take`.",
        ));
    }
    if report.trial.is_none() {
        found.push(finding(
            "restore",
            NO_TRIAL,
            match report.has_trials {
                true => "Wait for the first trial. In a new production cluster, or with PATRONI_BACKUP_TRIAL_AT_ONCE=true, it follows the first backup.",
                false => "Set PATRONI_BACKUP_TRIAL_SCHEDULE on every member. With PATRONI_BACKUP_TRIAL_AT_ONCE=true, the first trial does not wait for it.",
            },
        ));
    } else if let Some(why) = report.trial.as_ref().and_then(|it| it.failed.as_ref()) {
        found.push(finding(
            "restore",
            format!("the last trial restore failed: {why}"),
            format!(
                "{}. Then run `patronictl backup now`, and wait for the next trial.",
                remedies::of(why)
                    .unwrap_or("Look for the trial in the standbys' logs, and remove the cause")
            ),
        ));
    }
    found
}

/// The finding about members that are further from this one than is supported.
#[must_use]
pub fn of_distance(facts: &Facts) -> Option<Finding> {
    let limit = MAX_ROUND_TRIP.as_millis();
    // The measurement includes the time that the two agents take.
    let is_too_far = |millis: u64| u128::from(millis) > limit + limit / 10;
    let far = facts
        .round_trips
        .iter()
        .filter(|(_, millis)| is_too_far(**millis));
    let names: Vec<&str> = far.map(|(name, _)| name.as_str()).collect();
    (!names.is_empty()).then(|| Finding {
        check: "distance",
        problem: format!(
            "the round trip to {} is longer than the supported {limit} ms",
            names.join(", ")
        ),
        remedy: "Move the members closer together, or run the distant site as a standby cluster."
            .to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use howdah_postgres::inspection::exposure::Exposure;
    use serde_json::json;

    use super::*;

    fn checks(found: Vec<Finding>) -> String {
        let checks: Vec<&str> = found.iter().map(|it| it.check).collect();
        checks.join(" ")
    }

    #[test]
    fn each_fact_of_a_member_has_its_finding() {
        let judged = |change: fn(&mut Facts, &mut Server)| {
            let mut server = Server {
                ssl: true,
                access: Exposure::default(),
                commits_wait: true,
                index_build_memory: 64 * MEGABYTE,
                hazards: Default::default(),
                unsafe_settings: Default::default(),
                unlogged: None,
                broken_databases: None,
                placeholder_roles: Vec::new(),
                md5_roles: Vec::new(),
                asks_for_scram: false,
            };
            let mut facts = Facts {
                build: String::new(),
                advice: Vec::new(),
                failed_login: None,
                are_commits_blocked: false,
                vanishing_repository: None,
                full_disk: None,
                is_applying: false,
                open_ports: None,
                stale_collations: Vec::new(),
                lacking_locale: None,
                lost_pooler_rules: Default::default(),
                store_is_open: false,
                store_is_plain: false,
                is_synchronous: true,
                shared_memory: Some(1024 * MEGABYTE),
                ports: Ports::default(),
                round_trips: Default::default(),
                server: Ok(server.clone()),
            };
            change(&mut facts, &mut server);
            facts.server = facts.server.and(Ok(server));
            checks(of_member("https://a/patroni", &facts))
        };
        assert_eq!(judged(|_, _| {}), "");
        assert_eq!(
            judged(|it, _| it.open_ports = Some(String::new())),
            "open-port"
        );
        assert_eq!(judged(|it, _| it.store_is_open = true), "open-store");
        assert_eq!(judged(|it, _| it.store_is_plain = true), "store-tls");
        assert_eq!(judged(|it, _| it.is_synchronous = false), "asynchronous");
        assert_eq!(judged(|it, _| it.server = Err(String::new())), "unchecked");
        assert_eq!(
            judged(|it, _| it.shared_memory = Some(128 * MEGABYTE)),
            "shared-memory"
        );
        assert_eq!(
            judged(|_, it| it.index_build_memory = 1024 * MEGABYTE),
            "shared-memory"
        );
        assert_eq!(judged(|_, it| it.ssl = false), "postgres-tls");
        assert_eq!(judged(|_, it| it.access.plain = [1].into()), "plain-logins");
        assert_eq!(
            judged(|_, it| it.commits_wait = false),
            "synchronous-commit"
        );
    }

    #[test]
    fn five_members_are_advised_only_if_their_settings_tolerate_one_loss() {
        let is_advised = |settings: serde_json::Value| {
            let names = ["a", "b", "c", "d", "e"]
                .map(|it| howdah_core::types::MemberName::new(it).unwrap());
            let config = howdah_core::cluster::ConfigDocument {
                revision: howdah_core::types::Revision(1),
                data: settings.as_object().unwrap().clone(),
            };
            let members = names
                .map(|it| (it.clone(), howdah_core::cluster::Member::unknown(it)))
                .into();
            tolerance(&Cluster {
                members,
                config: Some(config),
                ..Cluster::default()
            })
            .is_some()
        };
        assert!(is_advised(json!({"synchronous_mode": "quorum"})));
        assert!(!is_advised(
            json!({"synchronous_mode": "quorum", "synchronous_majority": true})
        ));
        assert!(!is_advised(
            json!({"synchronous_mode": "quorum", "synchronous_node_count": 2})
        ));
        assert!(!is_advised(json!({})));
    }

    #[test]
    fn voters_must_be_odd_in_number_and_answer() {
        let judged = |nodes: &[(bool, bool)]| {
            let node = |&(votes, answers): &(bool, bool)| StoreNode {
                address: String::new(),
                votes,
                leads: false,
                answers,
            };
            checks(of_voters(&nodes.iter().map(node).collect::<Vec<_>>()))
        };
        let up = (true, true);
        assert_eq!(judged(&[up, up, up, (false, false)]), "");
        assert_eq!(judged(&[up, up]), "voters");
        assert_eq!(judged(&[up, up, up, (true, false)]), "voters voter-down");
    }

    #[test]
    fn a_backup_counts_once_it_has_been_restored() {
        let judged = |report: serde_json::Value| {
            checks(of_backups(Some(&serde_json::from_value(report).unwrap())))
        };
        assert_eq!(judged(json!({"backups": []})), "backup restore");
        assert_eq!(judged(json!({"backups": [{}]})), "restore");
        assert_eq!(
            judged(json!({"backups": [{}], "trial": {"failed": "x"}})),
            "restore"
        );
        assert_eq!(
            judged(json!({"backups": [{}], "trial": {"failed": null}})),
            ""
        );
    }
}
