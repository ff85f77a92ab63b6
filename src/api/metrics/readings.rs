//! The metrics of the member's [readings](howdah_view::readings).

use std::fmt::{Display, Write as _};

use howdah_member::task::TaskResults;
use howdah_view::readings::{Readings, Usage, Volume};

use super::{Page, escape};

impl Page {
    /// A gauge, or a counter if the name says so, with one sample for each value of `label`. Without samples it is left out.
    fn family<'a, V: Display>(
        &mut self,
        name: &str,
        help: &str,
        label: &str,
        samples: impl Iterator<Item = (&'a str, V)>,
    ) {
        let kind = if name.ends_with("_total") {
            "counter"
        } else {
            "gauge"
        };
        for (at, (of, value)) in samples.enumerate() {
            // Writing to a String cannot fail.
            if at == 0 {
                let _ = writeln!(self.text, "# HELP {name} {help}\n# TYPE {name} {kind}");
            }
            let labels = self.labels_and(&format!("{label}=\"{}\"", escape(of)));
            let _ = writeln!(self.text, "{name}{labels} {value}");
        }
    }
}

pub(super) fn tasks(page: &mut Page, tasks: &TaskResults) {
    let all = tasks.all();
    page.family(
        "howdah_task_failing",
        "1 if the last step of a background task has failed.",
        "task",
        all.iter()
            .map(|(name, it)| (*name, u8::from(it.failing_since.is_some()))),
    );
    page.family(
        "howdah_task_panics_total",
        "How often a background task has panicked, and was started again.",
        "task",
        all.iter().map(|(name, it)| (*name, it.panics)),
    );
}

pub(super) fn add(page: &mut Page, readings: &Readings) {
    volumes(page, &readings.volumes);
    if let Some(bytes) = readings.data_size {
        page.gauge(
            "howdah_postgres_data_bytes",
            "Size of all databases.",
            bytes,
        );
    }
    if let Some(server) = &readings.server {
        usage(page, server);
    }
    page.family(
        "howdah_certificate_expiry_timestamp_seconds",
        "When the certificate expires, in seconds since the epoch.",
        "certificate",
        (readings.certificates.iter()).map(|(name, end)| (*name, end.0 / 1000)),
    );
    page.family(
        "howdah_reading_failed",
        "1 if metrics are missing because their source could not be read, 0 otherwise.",
        "source",
        (readings.sources.iter()).map(|(name, has_failed)| (*name, u8::from(*has_failed))),
    );
}

fn volumes(page: &mut Page, volumes: &[Volume]) {
    page.family(
        "howdah_volume_shared",
        "1 if the volume is the same disk as another, which has 0.",
        "volume",
        volumes.iter().enumerate().map(|(at, it)| {
            let is_shared = volumes[..at].iter().any(|other| it.is_same_as(other));
            (it.name.as_str(), u8::from(is_shared))
        }),
    );
    let mut add = |name, help, read: fn(&Volume) -> Option<u64>| {
        let samples = (volumes.iter()).filter_map(|it| Some((it.name.as_str(), read(it)?)));
        page.family(name, help, "volume", samples);
    };
    add(
        "howdah_volume_free_bytes",
        "Bytes that PostgreSQL can still write to the volume.",
        |it| Some(it.bytes.free),
    );
    add("howdah_volume_size_bytes", "Size of the volume.", |it| {
        Some(it.bytes.total)
    });
    add(
        "howdah_volume_free_inodes",
        "Files that can still be created on the volume.",
        |it| Some(it.inodes?.free),
    );
    add("howdah_volume_inodes", "Inodes of the volume.", |it| {
        Some(it.inodes?.total)
    });
}

fn usage(page: &mut Page, server: &Usage) {
    page.gauge(
        "howdah_postgres_connections",
        "Client sessions in PostgreSQL, including the agent's.",
        server.connections,
    );
    page.gauge(
        "howdah_postgres_connections_limit",
        "Sessions at which ordinary users are refused: max_connections less the reserved ones.",
        server.connection_limit,
    );
    page.counter(
        "howdah_postgres_transactions_total",
        "Commits and rollbacks in all databases.",
        server.transactions,
    );
    page.gauge(
        "howdah_postgres_lock_waits",
        "Processes that wait for a lock.",
        server.lock_waits,
    );
    page.gauge(
        "howdah_postgres_longest_lock_wait_seconds",
        "How long the oldest wait for a lock has lasted, 0 if there is none.",
        server.longest_lock_wait_seconds,
    );
    page.gauge(
        "howdah_postgres_oldest_transaction_seconds",
        "Age of the oldest open or prepared transaction, 0 if there is none.",
        server.oldest_transaction_seconds,
    );
    page.gauge(
        "howdah_postgres_transaction_id_age",
        "Age of the oldest unfrozen transaction ID in any database.",
        server.transaction_id_age,
    );
    if let Some(age) = server.multixact_id_age {
        page.gauge(
            "howdah_postgres_multixact_id_age",
            "Age of the oldest multixact ID in any database.",
            age,
        );
    }
    let slots = || server.slots.iter();
    page.family(
        "howdah_slot_retained_bytes",
        "WAL that the replication slot keeps on this member.",
        "slot",
        slots().map(|it| (it.name.as_str(), it.retained_bytes)),
    );
    page.family(
        "howdah_slot_active",
        "1 if a consumer is connected to the slot, 0 otherwise.",
        "slot",
        slots().map(|it| (it.name.as_str(), u8::from(it.is_active))),
    );
    page.family(
        "howdah_slot_lost",
        "1 if PostgreSQL has invalidated the slot, 0 otherwise.",
        "slot",
        slots().map(|it| (it.name.as_str(), u8::from(it.is_lost))),
    );
}
