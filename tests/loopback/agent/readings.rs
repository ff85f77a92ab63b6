//! The metrics that show how near a member is to its limits.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use testkit::members::Member as _;

use crate::cluster::{Node, TIMEOUT, give, wait_until};

/// The value of the sample whose last label is `label`.
fn sample(node: &Node, name: &str, label: &str) -> Option<f64> {
    let (_, page) = node.ask("GET", "/metrics", "")?;
    let mut lines = (page.lines()).filter(|line| line.starts_with(&format!("{name}{{")));
    let (_, value) = lines.find_map(|line| line.split_once(&format!(",{label}}} ")))?;
    value.parse().ok()
}

/// Gives a primary a slot that keeps WAL, an archive that fails and a certificate, and finds each in its metrics. The primary must run
/// with `archive_mode=on` and no `archive_command`, and ignore the slot `forgotten`.
pub(crate) fn metrics_show_what_the_primary_uses(node: &Node) {
    let mut wanted = rcgen::CertificateParams::new(["localhost".to_owned()]).unwrap();
    wanted.not_after = rcgen::date_time_ymd(2040, 1, 1);
    let key = rcgen::KeyPair::generate().unwrap();
    let certificate = wanted.self_signed(&key).unwrap().pem();
    for (name, text) in [
        ("server.crt", certificate),
        ("server.key", key.serialize_pem()),
    ] {
        let path = node.data().join(name);
        fs::write(&path, text).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        give(&path);
    }
    for statement in [
        "SELECT pg_create_physical_replication_slot('forgotten', true)",
        "CREATE TABLE written ()",
        "SELECT pg_switch_wal()",
        // This comes last, so readings with the certificate have all the rest.
        "ALTER SYSTEM SET ssl = on",
        "SELECT pg_reload_conf()",
    ] {
        node.query(statement);
    }
    let expiry = "howdah_certificate_expiry_timestamp_seconds";
    wait_until("the certificate's date is shown", TIMEOUT, || {
        sample(node, expiry, "certificate=\"postgresql\"") == Some(2_208_988_800.0)
    });

    let number = |query: &str| node.query(query).parse::<f64>().unwrap();
    let metric = |name: &str| node.metric(name).unwrap_or_else(|| panic!("no {name}"));
    let of = |name: &str, label: &str| {
        sample(node, name, label).unwrap_or_else(|| panic!("no {name} with {label}"))
    };
    let kept = number(
        "SELECT pg_current_wal_lsn() - restart_lsn FROM pg_replication_slots WHERE slot_name = 'forgotten'",
    );
    let slot = "slot=\"forgotten\"";
    assert!((kept / 2.0..=kept).contains(&of("howdah_slot_retained_bytes", slot)));
    assert_eq!(of("howdah_slot_active", slot), 0.0);
    assert_eq!(of("howdah_slot_lost", slot), 0.0);

    assert_eq!(
        metric("howdah_postgres_connections_limit"),
        number("SHOW max_connections") - number("SHOW superuser_reserved_connections")
    );
    assert!((2.0..10.0).contains(&metric("howdah_postgres_connections")));
    let age = number("SELECT max(age(datfrozenxid)) FROM pg_database");
    assert!((1.0..=age).contains(&metric("howdah_postgres_transaction_id_age")));
    assert_eq!(metric("howdah_postgres_multixact_id_age"), 0.0);

    assert!(metric("howdah_archive_waiting_segments") >= 1.0);
    let waited =
        number("SELECT extract(epoch FROM now())") - metric("howdah_archive_waiting_since_seconds");
    assert!((0.0..600.0).contains(&waited), "{waited}");

    let found = rustix::fs::statvfs(node.data()).unwrap();
    let size = (found.f_blocks * found.f_frsize) as f64;
    for volume in ["data", "wal", "store"] {
        let volume = format!("volume=\"{volume}\"");
        assert_eq!(of("howdah_volume_size_bytes", &volume), size);
        assert!((1.0..size).contains(&of("howdah_volume_free_bytes", &volume)));
        let inodes = sample(node, "howdah_volume_inodes", &volume);
        let free = sample(node, "howdah_volume_free_inodes", &volume);
        assert!(found.f_files == 0 || free.is_some() && free < inodes);
    }
    for source in ["postgresql", "volumes", "certificates"] {
        assert_eq!(
            of("howdah_reading_failed", &format!("source=\"{source}\"")),
            0.0
        );
    }
}

/// A standby has other functions for its position, and archives nothing.
pub(crate) fn metrics_show_what_the_standby_uses(node: &Node, primary: &Node) {
    let slot = format!("slot=\"{}\"", primary.name);
    wait_until("the standby shows the primary's slot", TIMEOUT, || {
        sample(node, "howdah_slot_retained_bytes", &slot).is_some()
    });
    assert!(node.metric("howdah_postgres_transaction_id_age").is_some());
    assert_eq!(node.metric("howdah_archive_waiting_segments"), None);
    assert_eq!(
        sample(
            primary,
            "howdah_slot_active",
            &format!("slot=\"{}\"", node.name)
        ),
        Some(1.0)
    );
}
