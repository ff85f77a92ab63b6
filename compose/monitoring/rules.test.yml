# Run with `promtool test rules rules.test.yml`. Time begins at 0, and `1x10` is eleven samples of 1.
rule_files: [rules.yml]
evaluation_interval: 1m
tests:
  - name: a cluster without a leader, beside a standby cluster
    interval: 1m
    input_series:
      - {series: 'patroni_primary{scope="demo", name="db1"}', values: '1 0x9'}
      - {series: 'patroni_standby_leader{scope="demo", name="db1"}', values: '0x10'}
      - {series: 'patroni_primary{scope="other", name="db9"}', values: '0x10'}
      - {series: 'patroni_standby_leader{scope="other", name="db9"}', values: '1x10'}
    alert_rule_test:
      - {eval_time: 1m, alertname: NoPrimary, exp_alerts: []}
      - eval_time: 3m
        alertname: NoPrimary
        exp_alerts:
          - exp_labels: {severity: critical, scope: demo}
            exp_annotations: {summary: "No member of demo is known to lead. Run patronictl explain."}

  - name: no member answers
    interval: 1m
    input_series:
      - {series: 'up{job="postgresql", instance="db1:8008"}', values: '0x10'}
      - {series: 'up{job="node", instance="db1:9100"}', values: '0x10'}
    alert_rule_test:
      - eval_time: 2m
        alertname: NoPrimary
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations: {summary: "No member is known to lead. Run patronictl explain."}
      - {eval_time: 4m, alertname: MemberDown, exp_alerts: []}
      - eval_time: 6m
        alertname: MemberDown
        exp_alerts:
          - exp_labels: {severity: warning, job: postgresql, instance: 'db1:8008'}
            exp_annotations: {summary: "db1:8008 does not answer, or its PostgreSQL is down. Read its log."}

  - name: a switchover is seen late on one member, and two primaries stay
    interval: 15s
    input_series:
      - {series: 'patroni_primary{scope="demo", name="db1"}', values: '1x4 0x2 1x20'}
      - {series: 'patroni_primary{scope="demo", name="db2"}', values: '0x3 1x30'}
    alert_rule_test:
      - {eval_time: 1m, alertname: TwoPrimaries, exp_alerts: []}
      - eval_time: 3m
        alertname: TwoPrimaries
        exp_alerts:
          - exp_labels: {severity: critical, scope: demo}
            exp_annotations: {summary: "More than one member of demo is a primary. Stop the one that patronictl list does not show as the leader."}

  - name: one server is down, and one runs without serving
    interval: 1m
    input_series:
      - {series: 'patroni_postgres_running{scope="demo", name="db1", instance="db1:8008"}', values: '0x10'}
      - {series: 'howdah_serving{scope="demo", name="db1", instance="db1:8008"}', values: '0x10'}
      - {series: 'patroni_postgres_running{scope="demo", name="db2"}', values: '1x10'}
      - {series: 'howdah_serving{scope="demo", name="db2"}', values: '0x10'}
    alert_rule_test:
      - eval_time: 6m
        alertname: MemberDown
        exp_alerts:
          - exp_labels: {severity: warning, scope: demo, name: db1, instance: 'db1:8008'}
            exp_annotations: {summary: "db1:8008 does not answer, or its PostgreSQL is down. Read its log."}
      - eval_time: 6m
        alertname: NotServing
        exp_alerts:
          - exp_labels: {severity: critical, scope: demo, name: db2}
            exp_annotations: {summary: "PostgreSQL on db2 runs and does not serve its clients. Run patronictl explain."}

  - name: one replica keeps up, and one has stopped
    interval: 1m
    input_series:
      - {series: 'patroni_replica{scope="demo", name="db1"}', values: '0x10'}
      - {series: 'patroni_replica{scope="demo", name="db2"}', values: '1x10'}
      - {series: 'patroni_replica{scope="demo", name="db3"}', values: '1x10'}
      - {series: 'patroni_postgres_streaming{scope="demo", name="db1"}', values: '0x10'}
      - {series: 'patroni_postgres_streaming{scope="demo", name="db2"}', values: '1x10'}
      - {series: 'patroni_postgres_streaming{scope="demo", name="db3"}', values: '0x10'}
      - {series: 'patroni_xlog_location{scope="demo", name="db1"}', values: '500e6x10'}
      - {series: 'patroni_xlog_replayed_location{scope="demo", name="db1"}', values: '0x10'}
      - {series: 'patroni_xlog_replayed_location{scope="demo", name="db2"}', values: '490e6x10'}
      - {series: 'patroni_xlog_replayed_location{scope="demo", name="db3"}', values: '300e6x10'}
    alert_rule_test:
      - eval_time: 6m
        alertname: ReplicaNotStreaming
        exp_alerts:
          - exp_labels: {severity: warning, scope: demo, name: db3}
            exp_annotations: {summary: "db3 does not stream from the leader. Run patronictl list."}
      - eval_time: 6m
        alertname: ReplicaBehind
        exp_alerts:
          - exp_labels: {severity: warning, scope: demo, name: db3}
            exp_annotations: {summary: "db3 is more than 100 MB behind the primary. Check its disk, its network and long queries on it."}

  - name: one member loses the store
    interval: 1m
    input_series:
      - {series: 'patroni_dcs_last_seen{scope="demo", name="db1"}', values: '0+60x10'}
      - {series: 'patroni_dcs_last_seen{scope="demo", name="db2"}', values: '0 60x9'}
    alert_rule_test:
      - eval_time: 5m
        alertname: StoreSilent
        exp_alerts:
          - exp_labels: {severity: critical, scope: demo, name: db2}
            exp_annotations: {summary: "db2 does not reach the store, so it cannot take part in a failover. Check the store and the network."}

  - name: a restart is no change of leader, and a new timeline is one
    interval: 1m
    input_series:
      - {series: 'patroni_postgres_timeline{scope="demo", name="db1"}', values: '1 1 0 1x5 2x30'}
    alert_rule_test:
      - {eval_time: 6m, alertname: LeaderChanged, exp_alerts: []}
      - eval_time: 11m
        alertname: LeaderChanged
        exp_alerts:
          - exp_labels: {severity: info, scope: demo}
            exp_annotations: {summary: "demo has a new leader. patronictl history says why."}
      - {eval_time: 25m, alertname: LeaderChanged, exp_alerts: []}

  - name: a pause and a pending restart are forgotten
    interval: 5m
    input_series:
      - {series: 'patroni_is_paused{scope="demo", name="db1"}', values: '1x14'}
      - {series: 'patroni_is_paused{scope="demo", name="db2"}', values: '1x14'}
      - {series: 'patroni_pending_restart{scope="demo", name="db1"}', values: '1x14'}
      - {series: 'patroni_pending_restart{scope="demo", name="db2"}', values: '0x14'}
    alert_rule_test:
      - {eval_time: 50m, alertname: PausedForLong, exp_alerts: []}
      - eval_time: 65m
        alertname: PausedForLong
        exp_alerts:
          - exp_labels: {severity: warning, scope: demo}
            exp_annotations: {summary: "demo is paused and does not fail over. Run patronictl resume."}
      - {eval_time: 65m, alertname: RestartPending, exp_alerts: []}
    # Evaluating a whole day takes seconds, so this checks that the day has begun.
    promql_expr_test:
      - expr: count by (name) (ALERTS{alertname="RestartPending", alertstate="pending"})
        eval_time: 65m
        exp_samples: [{labels: '{name="db1"}', value: 1}]

  - name: volumes that are low and steady
    interval: 1m
    input_series:
      - {series: 'howdah_volume_size_bytes{scope="demo", name="db1", volume="data"}', values: '100x30'}
      - {series: 'howdah_volume_free_bytes{scope="demo", name="db1", volume="data"}', values: '16x30'}
      - {series: 'howdah_volume_size_bytes{scope="demo", name="db1", volume="wal"}', values: '100x30'}
      - {series: 'howdah_volume_free_bytes{scope="demo", name="db1", volume="wal"}', values: '14x15 4x15'}
      - {series: 'howdah_volume_inodes{scope="demo", name="db1", volume="data"}', values: '100x30'}
      - {series: 'howdah_volume_free_inodes{scope="demo", name="db1", volume="data"}', values: '11x15 9x15'}
    alert_rule_test:
      - eval_time: 15m
        alertname: VolumeLow
        exp_alerts:
          - exp_labels: {severity: warning, scope: demo, name: db1, volume: wal}
            exp_annotations: {summary: "The wal volume of db1 has less than 15 % free. Free space or enlarge it."}
      - {eval_time: 15m, alertname: VolumeAlmostFull, exp_alerts: []}
      - {eval_time: 15m, alertname: VolumeFillingUp, exp_alerts: []}
      - {eval_time: 15m, alertname: InodesLow, exp_alerts: []}
      - eval_time: 30m
        alertname: VolumeAlmostFull
        exp_alerts:
          - exp_labels: {severity: critical, scope: demo, name: db1, volume: wal}
            exp_annotations: {summary: "The wal volume of db1 has less than 5 % free. Enlarge it, or check slots and the archive. Never delete files in the data directory."}
      - eval_time: 30m
        alertname: InodesLow
        exp_alerts:
          - exp_labels: {severity: warning, scope: demo, name: db1, volume: data}
            exp_annotations: {summary: "The data volume of db1 has less than 10 % of its inodes free. Find what creates the files."}

  - name: a volume fills quickly, and another slowly
    interval: 1m
    input_series:
      - {series: 'howdah_volume_size_bytes{scope="demo", name="db1", volume="data"}', values: '10000x60'}
      - {series: 'howdah_volume_free_bytes{scope="demo", name="db1", volume="data"}', values: '3900-20x60'}
      - {series: 'howdah_volume_size_bytes{scope="demo", name="db2", volume="data"}', values: '10000x60'}
      - {series: 'howdah_volume_free_bytes{scope="demo", name="db2", volume="data"}', values: '3900-2x60'}
    alert_rule_test:
      - eval_time: 30m
        alertname: VolumeFillingUp
        exp_alerts:
          - exp_labels: {severity: warning, scope: demo, name: db1, volume: data}
            exp_annotations: {summary: "At this rate the data volume of db1 is full within six hours. Check slots, the archive and temporary files."}

  - name: one disk with three volumes fills up
    interval: 1m
    input_series:
      - {series: 'howdah_volume_size_bytes{scope="demo", name="db1", volume="data"}', values: '1000x75'}
      - {series: 'howdah_volume_free_bytes{scope="demo", name="db1", volume="data"}', values: '390-5x75'}
      - {series: 'howdah_volume_shared{scope="demo", name="db1", volume="data"}', values: '0x75'}
      - {series: 'howdah_volume_size_bytes{scope="demo", name="db1", volume="wal"}', values: '1000x75'}
      - {series: 'howdah_volume_free_bytes{scope="demo", name="db1", volume="wal"}', values: '390-5x75'}
      - {series: 'howdah_volume_shared{scope="demo", name="db1", volume="wal"}', values: '1x75'}
      - {series: 'howdah_volume_size_bytes{scope="demo", name="db1", volume="store"}', values: '1000x75'}
      - {series: 'howdah_volume_free_bytes{scope="demo", name="db1", volume="store"}', values: '390-5x75'}
      - {series: 'howdah_volume_shared{scope="demo", name="db1", volume="store"}', values: '1x75'}
    promql_expr_test:
      - expr: ALERTS{alertname=~"Volume.*", alertstate="firing"}
        eval_time: 55m
        exp_samples:
          - {labels: 'ALERTS{alertname="VolumeFillingUp", alertstate="firing", severity="warning", scope="demo", name="db1", volume="data"}', value: 1}
      - expr: ALERTS{alertname=~"Volume.*", alertstate="firing"}
        eval_time: 65m
        exp_samples:
          - {labels: 'ALERTS{alertname="VolumeLow", alertstate="firing", severity="warning", scope="demo", name="db1", volume="data"}', value: 1}
      - expr: ALERTS{alertname=~"Volume.*", alertstate="firing"}
        eval_time: 74m
        exp_samples:
          - {labels: 'ALERTS{alertname="VolumeAlmostFull", alertstate="firing", severity="critical", scope="demo", name="db1", volume="data"}', value: 1}

  - name: an open transaction blocks a migration
    interval: 1m
    input_series:
      - {series: 'howdah_postgres_longest_lock_wait_seconds{scope="demo", name="db1"}', values: '0 20 0 10 70'}
      - {series: 'howdah_postgres_oldest_transaction_seconds{scope="demo", name="db1"}', values: '3420+60x4'}
    alert_rule_test:
      - {eval_time: 1m, alertname: LockWaitLong, exp_alerts: []}
      - {eval_time: 1m, alertname: TransactionOld, exp_alerts: []}
      - eval_time: 4m
        alertname: LockWaitLong
        exp_alerts:
          - exp_labels: {severity: warning, scope: demo, name: db1}
            exp_annotations: {summary: "A session on db1 has waited more than 30 s for a lock. patronictl activity shows who blocks it."}
      - eval_time: 4m
        alertname: TransactionOld
        exp_alerts:
          - exp_labels: {severity: warning, scope: demo, name: db1}
            exp_annotations: {summary: "A transaction on db1 has been open for more than an hour, and holds vacuum back. patronictl activity shows whose it is."}

  - name: a standalone router stops
    interval: 1m
    input_series:
      - {series: 'up{job="routers", instance="app1:7000"}', values: '1 1 0 0 0'}
    alert_rule_test:
      - {eval_time: 1m, alertname: RouterDown, exp_alerts: []}
      - eval_time: 4m
        alertname: RouterDown
        exp_alerts:
          - exp_labels: {severity: critical, job: routers, instance: "app1:7000"}
            exp_annotations: {summary: "The router app1:7000 does not answer, so its application may have no database. Read its log."}

  - name: connections run out
    interval: 1m
    input_series:
      - {series: 'howdah_postgres_connections_limit{scope="demo", name="db1"}', values: '97x30'}
      - {series: 'howdah_postgres_connections{scope="demo", name="db1"}', values: '70x9 90x9 97x9'}
    alert_rule_test:
      - {eval_time: 9m, alertname: ConnectionsNearLimit, exp_alerts: []}
      - eval_time: 19m
        alertname: ConnectionsNearLimit
        exp_alerts:
          - exp_labels: {severity: warning, scope: demo, name: db1}
            exp_annotations: {summary: "db1 uses more than 80 % of its connections. Use the pooler, or raise max_connections."}
      - {eval_time: 19m, alertname: ConnectionsExhausted, exp_alerts: []}
      - eval_time: 25m
        alertname: ConnectionsExhausted
        exp_alerts:
          - exp_labels: {severity: critical, scope: demo, name: db1}
            exp_annotations: {summary: "db1 refuses new clients. End idle sessions, use the pooler, or raise max_connections."}

  - name: a slot is measured against its own member's WAL volume
    interval: 1m
    input_series:
      - {series: 'howdah_volume_free_bytes{scope="demo", name="db1", volume="data"}', values: '1x20'}
      - {series: 'howdah_volume_free_bytes{scope="demo", name="db1", volume="wal"}', values: '1000x20'}
      - {series: 'howdah_volume_free_bytes{scope="demo", name="db2", volume="wal"}', values: '9000x20'}
      - {series: 'howdah_slot_retained_bytes{scope="demo", name="db1", slot="events"}', values: '600x20'}
      - {series: 'howdah_slot_retained_bytes{scope="demo", name="db1", slot="db2"}', values: '400x20'}
      - {series: 'howdah_slot_retained_bytes{scope="demo", name="db2", slot="events"}', values: '600x20'}
      - {series: 'howdah_slot_lost{scope="demo", name="db1", slot="events"}', values: '0x20'}
      - {series: 'howdah_slot_lost{scope="demo", name="db1", slot="old"}', values: '1x20'}
    alert_rule_test:
      - eval_time: 15m
        alertname: SlotRetainsWal
        exp_alerts:
          - exp_labels: {severity: warning, scope: demo, name: db1, slot: events}
            exp_annotations: {summary: "The slot events on db1 keeps more than half as much WAL as there is room left. Start its consumer, or drop it."}
      - eval_time: 15m
        alertname: SlotLost
        exp_alerts:
          - exp_labels: {severity: warning, scope: demo, name: db1, slot: old}
            exp_annotations: {summary: "The slot old on db1 is invalid, and its consumer cannot continue. Set the consumer up again."}

  - name: transaction IDs age in one cluster, and multixact IDs in another
    interval: 1m
    input_series:
      - {series: 'howdah_postgres_transaction_id_age{scope="demo", name="db1"}', values: '200e6x19 600e6x19 1600e6x9'}
      - {series: 'howdah_postgres_multixact_id_age{scope="demo", name="db1"}', values: '0x50'}
      - {series: 'howdah_postgres_transaction_id_age{scope="other", name="db9"}', values: '1000x50'}
      - {series: 'howdah_postgres_multixact_id_age{scope="other", name="db9"}', values: '400e6x19 600e6x19 1600e6x9'}
    alert_rule_test:
      - {eval_time: 19m, alertname: TransactionIdsOld, exp_alerts: []}
      - eval_time: 39m
        alertname: TransactionIdsOld
        exp_alerts:
          - exp_labels: {severity: warning, scope: demo}
            exp_annotations: {summary: "Vacuum falls behind in demo. Look for long or prepared transactions and unused slots."}
          - exp_labels: {severity: warning, scope: other}
            exp_annotations: {summary: "Vacuum falls behind in other. Look for long or prepared transactions and unused slots."}
      - {eval_time: 39m, alertname: WraparoundNear, exp_alerts: []}
      - eval_time: 45m
        alertname: WraparoundNear
        exp_alerts:
          - exp_labels: {severity: critical, scope: demo}
            exp_annotations: {summary: "demo has used 1.5 of the 2.1 billion IDs after which it refuses writes. End what holds vacuum back, and vacuum the oldest tables."}
          - exp_labels: {severity: critical, scope: other}
            exp_annotations: {summary: "other has used 1.5 of the 2.1 billion IDs after which it refuses writes. End what holds vacuum back, and vacuum the oldest tables."}

  - name: certificates with 30, 10 and 1 days left
    interval: 1m
    input_series:
      - {series: 'howdah_certificate_expiry_timestamp_seconds{scope="demo", name="db1", certificate="restapi_ca"}', values: '2592000x70'}
      - {series: 'howdah_certificate_expiry_timestamp_seconds{scope="demo", name="db1", certificate="restapi"}', values: '864000x70'}
      - {series: 'howdah_certificate_expiry_timestamp_seconds{scope="demo", name="db1", certificate="postgresql"}', values: '86400x70'}
    alert_rule_test:
      - eval_time: 65m
        alertname: CertificateExpiresSoon
        exp_alerts:
          - exp_labels: {severity: warning, scope: demo, name: db1, certificate: restapi}
            exp_annotations: {summary: "The restapi certificate of db1 expires within 14 days. Renew it."}
          - exp_labels: {severity: warning, scope: demo, name: db1, certificate: postgresql}
            exp_annotations: {summary: "The postgresql certificate of db1 expires within 14 days. Renew it."}
      - eval_time: 65m
        alertname: CertificateExpires
        exp_alerts:
          - exp_labels: {severity: critical, scope: demo, name: db1, certificate: postgresql}
            exp_annotations: {summary: "The postgresql certificate of db1 has expired, or does within two days. Renew it."}

  - name: a volume cannot be read
    interval: 1m
    input_series:
      - {series: 'howdah_reading_failed{scope="demo", name="db1", source="volumes"}', values: '1x10'}
      - {series: 'howdah_reading_failed{scope="demo", name="db1", source="postgresql"}', values: '1 0x9'}
    alert_rule_test:
      - eval_time: 6m
        alertname: ReadingFailed
        exp_alerts:
          - exp_labels: {severity: warning, scope: demo, name: db1, source: volumes}
            exp_annotations: {summary: "db1 cannot measure its volumes, so other alerts cannot fire. Read its log."}

  - name: an archive is stuck, one is busy, and one is idle
    interval: 1m
    input_series:
      - {series: 'howdah_archive_waiting_since_seconds{scope="demo", name="db1"}', values: '0 60x30'}
      - {series: 'howdah_archive_waiting_since_seconds{scope="demo", name="db2"}', values: '1+60x30'}
      - {series: 'howdah_archive_waiting_since_seconds{scope="demo", name="db3"}', values: '0x30'}
    alert_rule_test:
      - {eval_time: 10m, alertname: ArchiveBehind, exp_alerts: []}
      - eval_time: 25m
        alertname: ArchiveBehind
        exp_alerts:
          - exp_labels: {severity: critical, scope: demo, name: db1}
            exp_annotations: {summary: "WAL on db1 has waited more than ten minutes for the archive, and fills the volume. Read PostgreSQL's log."}

  - name: a backup follows a gap
    interval: 1m
    input_series:
      - {series: 'howdah_archive_gaps_without_backup{scope="demo", name="db1"}', values: '1x40 0x10'}
    alert_rule_test:
      - eval_time: 35m
        alertname: ArchiveGap
        exp_alerts:
          - exp_labels: {severity: critical, scope: demo}
            exp_annotations: {summary: "The archive of demo has a gap, and nothing after it can be restored. Run patronictl backup now."}
      - {eval_time: 45m, alertname: ArchiveGap, exp_alerts: []}

  - name: another cluster uses the stanza
    interval: 1m
    input_series:
      - {series: 'patroni_primary{scope="demo", name="db1"}', values: '1x10'}
      - {series: 'howdah_archive_contested{scope="demo", name="db1"}', values: '1x5 0x5'}
      - {series: 'howdah_archive_foreign_histories{scope="demo", name="db1"}', values: '1x5 0x5'}
      - {series: 'howdah_archive_foreign_histories{scope="demo", name="db2"}', values: '1x10'}
    alert_rule_test:
      - eval_time: 3m
        alertname: ArchiveContested
        exp_alerts:
          - exp_labels: {severity: critical, scope: demo}
            exp_annotations: {summary: "Another cluster has the stanza of demo, which keeps its WAL and takes no backups. Run patronictl backup list."}
      - eval_time: 3m
        alertname: ArchiveHasForeignHistory
        exp_alerts:
          - exp_labels: {severity: warning, scope: demo}
            exp_annotations: {summary: "The archive of demo has WAL of another history. Run patronictl check."}
      - {eval_time: 8m, alertname: ArchiveContested, exp_alerts: []}
      - {eval_time: 8m, alertname: ArchiveHasForeignHistory, exp_alerts: []}

  - name: a survivor is taken for a copy
    interval: 1m
    input_series:
      - {series: 'howdah_presumed_copy{scope="demo", name="new1"}', values: '1x5 0x5'}
    alert_rule_test:
      - eval_time: 3m
        alertname: PresumedCopy
        exp_alerts:
          - exp_labels: {severity: critical, scope: demo}
            exp_annotations: {summary: "Nothing of demo is backed up, because it is taken for a copy. Run patronictl continue-alone with --replaces or --copy."}
      - {eval_time: 8m, alertname: PresumedCopy, exp_alerts: []}

  - name: the newest backup that any member knows counts
    interval: 5m
    input_series:
      - {series: 'howdah_backup_last_timestamp_seconds{scope="demo", name="db1"}', values: '-172800x30'}
      - {series: 'howdah_backup_last_timestamp_seconds{scope="demo", name="db2"}', values: '-169200x30'}
    alert_rule_test:
      - {eval_time: 90m, alertname: BackupTooOld, exp_alerts: []}
      - eval_time: 130m
        alertname: BackupTooOld
        exp_alerts:
          - exp_labels: {severity: warning, scope: demo}
            exp_annotations: {summary: "demo has no backup from the last two days. Run patronictl backup list."}

  - name: a pooler is down, and another is crowded after a short wait
    interval: 1m
    input_series:
      - {series: 'howdah_pooler_up{scope="demo", name="db1"}', values: '0x20'}
      - {series: 'howdah_pooler_up{scope="demo", name="db2"}', values: '1x20'}
      - {series: 'howdah_pooler_longest_wait_seconds{scope="demo", name="db2"}', values: '0 20 0x7 8x10'}
      - {series: 'howdah_pooler_clients_limit{scope="demo", name="db2"}', values: '100x20'}
      - {series: 'howdah_pooler_clients_active{scope="demo", name="db2"}', values: '60x20'}
      - {series: 'howdah_pooler_clients_waiting{scope="demo", name="db2"}', values: '0x9 30x10'}
    alert_rule_test:
      - eval_time: 9m
        alertname: PoolerDown
        exp_alerts:
          - exp_labels: {severity: critical, scope: demo, name: db1}
            exp_annotations: {summary: "The pooler on db1 does not answer. Read the member's log."}
      - {eval_time: 1m, alertname: PoolerClientsWait, exp_alerts: []}
      - {eval_time: 9m, alertname: PoolerNearLimit, exp_alerts: []}
      - eval_time: 18m
        alertname: PoolerClientsWait
        exp_alerts:
          - exp_labels: {severity: warning, scope: demo, name: db2}
            exp_annotations: {summary: "Clients of the pooler on db2 wait more than 5 s for a server. In session mode, run patronictl check. In transaction mode, look for long transactions."}
      - eval_time: 18m
        alertname: PoolerNearLimit
        exp_alerts:
          - exp_labels: {severity: warning, scope: demo, name: db2}
            exp_annotations: {summary: "The pooler on db2 has more than 80 % of the clients that it admits. Raise max_client_conn."}

  - name: a returning member keeps its data, and another is only compared
    interval: 1m
    input_series:
      - {series: 'howdah_data_left_behind{scope="demo", name="db1"}', values: '1x5'}
      - {series: 'howdah_data_left_behind{scope="demo", name="db2"}', values: '1 0x4'}
    alert_rule_test:
      - eval_time: 3m
        alertname: DataLeftBehind
        exp_alerts:
          - exp_labels: {severity: critical, scope: demo, name: db1}
            exp_annotations: {summary: "db1 keeps data that may hold acknowledged commits which the cluster lacks. Run patronictl check."}

  - name: a page is damaged
    interval: 1m
    input_series:
      - {series: 'howdah_checksum_failures{scope="demo", name="db1"}', values: '0 0 1 1'}
    alert_rule_test:
      - {eval_time: 1m, alertname: DamagedPages, exp_alerts: []}
      - eval_time: 3m
        alertname: DamagedPages
        exp_alerts:
          - exp_labels: {severity: critical, scope: demo, name: db1}
            exp_annotations: {summary: "PostgreSQL on db1 has read damaged pages. Check its disk, and run patronictl check."}
