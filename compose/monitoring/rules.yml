# Alerts for Howdah clusters. docs/monitoring.md describes them, and `promtool test rules rules.test.yml` tests them.
groups:
  - name: howdah-cluster
    rules:
      - alert: NoPrimary
        expr: sum by (scope) (patroni_primary) + sum by (scope) (patroni_standby_leader) < 1 or absent(patroni_primary)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No member{{ with $labels.scope }} of {{ . }}{{ end }} is known to lead. Run patronictl explain."
      # Two members look like primaries for one scrape interval after a switchover.
      - alert: TwoPrimaries
        expr: sum by (scope) (patroni_primary) > 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "More than one member of {{ $labels.scope }} is a primary. Stop the one that patronictl list does not show as the leader."
      - alert: MemberDown
        expr: up{job="postgresql"} == 0 or patroni_postgres_running == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer, or its PostgreSQL is down. Read its log."
      - alert: RouterDown
        expr: up{job="routers"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The router {{ $labels.instance }} does not answer, so its application may have no database. Read its log."
      - alert: DataLeftBehind
        expr: howdah_data_left_behind == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.name }} keeps data that may hold acknowledged commits which the cluster lacks. Run patronictl check."
      - alert: DamagedPages
        expr: howdah_checksum_failures > 0
        labels: {severity: critical}
        annotations:
          summary: "PostgreSQL on {{ $labels.name }} has read damaged pages. Check its disk, and run patronictl check."
      - alert: NotServing
        expr: howdah_serving == 0 and patroni_postgres_running == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "PostgreSQL on {{ $labels.name }} runs and does not serve its clients. Run patronictl explain."
      - alert: ReplicaNotStreaming
        expr: patroni_replica == 1 and patroni_postgres_streaming == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.name }} does not stream from the leader. Run patronictl list."
      - alert: ReplicaBehind
        expr: max by (scope) (patroni_xlog_location) - on (scope) group_right () (patroni_xlog_replayed_location and patroni_replica == 1) > 100e6
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.name }} is more than 100 MB behind the primary. Check its disk, its network and long queries on it."
      # A member that has just started has not seen the store yet.
      - alert: StoreSilent
        expr: time() - patroni_dcs_last_seen > 60
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.name }} does not reach the store, so it cannot take part in a failover. Check the store and the network."
      # A member that restarts reports timeline 0 meanwhile, which is no change of leader.
      - alert: LeaderChanged
        expr: changes((max by (scope) (patroni_postgres_timeline) > 0)[10m:1m]) > 0
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.scope }} has a new leader. patronictl history says why."
      - alert: PausedForLong
        expr: max by (scope) (patroni_is_paused) == 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.scope }} is paused and does not fail over. Run patronictl resume."
      - alert: RestartPending
        expr: patroni_pending_restart == 1
        for: 1d
        labels: {severity: info}
        annotations:
          summary: "Settings on {{ $labels.name }} wait for a restart. Run patronictl restart."

  - name: howdah-sessions
    rules:
      - alert: LockWaitLong
        expr: howdah_postgres_longest_lock_wait_seconds > 30
        labels: {severity: warning}
        annotations:
          summary: "A session on {{ $labels.name }} has waited more than 30 s for a lock. patronictl activity shows who blocks it."
      - alert: TransactionOld
        expr: howdah_postgres_oldest_transaction_seconds > 3600
        labels: {severity: warning}
        annotations:
          summary: "A transaction on {{ $labels.name }} has been open for more than an hour, and holds vacuum back. patronictl activity shows whose it is."

  - name: howdah-limits
    rules:
      # A disk has one alert, the gravest, however many of the member's volumes are on it. So these three rules must stay in this order.
      - alert: VolumeAlmostFull
        expr: howdah_volume_free_bytes / howdah_volume_size_bytes < 0.05 unless howdah_volume_shared == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The {{ $labels.volume }} volume of {{ $labels.name }} has less than 5 % free. Enlarge it, or check slots and the archive. Never delete files in the data directory."
      - alert: VolumeLow
        expr: >
          howdah_volume_free_bytes / howdah_volume_size_bytes < 0.15 unless howdah_volume_shared == 1
          unless ignoring (alertname, alertstate, severity) ALERTS{alertname="VolumeAlmostFull", alertstate="firing"}
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.volume }} volume of {{ $labels.name }} has less than 15 % free. Free space or enlarge it."
      - alert: VolumeFillingUp
        expr: >
          predict_linear(howdah_volume_free_bytes[1h], 6 * 3600) < 0 and howdah_volume_free_bytes / howdah_volume_size_bytes < 0.4
          unless howdah_volume_shared == 1
          unless ignoring (alertname, alertstate, severity) ALERTS{alertname=~"VolumeAlmostFull|VolumeLow", alertstate="firing"}
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "At this rate the {{ $labels.volume }} volume of {{ $labels.name }} is full within six hours. Check slots, the archive and temporary files."
      - alert: InodesLow
        expr: howdah_volume_free_inodes / howdah_volume_inodes < 0.1 unless howdah_volume_shared == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.volume }} volume of {{ $labels.name }} has less than 10 % of its inodes free. Find what creates the files."
      - alert: ConnectionsNearLimit
        expr: howdah_postgres_connections / howdah_postgres_connections_limit > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.name }} uses more than 80 % of its connections. Use the pooler, or raise max_connections."
      - alert: ConnectionsExhausted
        expr: howdah_postgres_connections >= howdah_postgres_connections_limit
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.name }} refuses new clients. End idle sessions, use the pooler, or raise max_connections."
      - alert: SlotRetainsWal
        expr: howdah_slot_retained_bytes / ignoring (slot) group_left () max without (volume) (howdah_volume_free_bytes{volume="wal"}) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The slot {{ $labels.slot }} on {{ $labels.name }} keeps more than half as much WAL as there is room left. Start its consumer, or drop it."
      - alert: SlotLost
        expr: howdah_slot_lost == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The slot {{ $labels.slot }} on {{ $labels.name }} is invalid, and its consumer cannot continue. Set the consumer up again."
      - alert: TransactionIdsOld
        expr: max by (scope) (howdah_postgres_transaction_id_age) > 500e6 or max by (scope) (howdah_postgres_multixact_id_age) > 500e6
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Vacuum falls behind in {{ $labels.scope }}. Look for long or prepared transactions and unused slots."
      - alert: WraparoundNear
        expr: max by (scope) (howdah_postgres_transaction_id_age) > 1.5e9 or max by (scope) (howdah_postgres_multixact_id_age) > 1.5e9
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.scope }} has used 1.5 of the 2.1 billion IDs after which it refuses writes. End what holds vacuum back, and vacuum the oldest tables."
      - alert: CertificateExpiresSoon
        expr: howdah_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.certificate }} certificate of {{ $labels.name }} expires within 14 days. Renew it."
      - alert: CertificateExpires
        expr: howdah_certificate_expiry_timestamp_seconds - time() < 2 * 86400
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The {{ $labels.certificate }} certificate of {{ $labels.name }} has expired, or does within two days. Renew it."
      - alert: ReadingFailed
        expr: howdah_reading_failed == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.name }} cannot measure its {{ $labels.source }}, so other alerts cannot fire. Read its log."

  - name: howdah-backups
    rules:
      - alert: ArchiveBehind
        expr: time() - (howdah_archive_waiting_since_seconds > 0) > 600
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "WAL on {{ $labels.name }} has waited more than ten minutes for the archive, and fills the volume. Read PostgreSQL's log."
      - alert: ArchiveGap
        expr: max by (scope) (howdah_archive_gaps_without_backup) > 0
        for: 30m
        labels: {severity: critical}
        annotations:
          summary: "The archive of {{ $labels.scope }} has a gap, and nothing after it can be restored. Run patronictl backup now."
      - alert: ArchiveContested
        expr: max by (scope) (howdah_archive_contested) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Another cluster has the stanza of {{ $labels.scope }}, which keeps its WAL and takes no backups. Run patronictl backup list."
      - alert: PresumedCopy
        expr: max by (scope) (howdah_presumed_copy) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Nothing of {{ $labels.scope }} is backed up, because it is taken for a copy. Run patronictl continue-alone with --replaces or --copy."
      # A standby reads the repository only every ten minutes, so the leader's count decides.
      - alert: ArchiveHasForeignHistory
        expr: max by (scope) (howdah_archive_foreign_histories and on (scope, name) patroni_primary == 1) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The archive of {{ $labels.scope }} has WAL of another history. Run patronictl check."
      # A new cluster has an hour for its first backup.
      - alert: BackupTooOld
        expr: time() - max by (scope) (howdah_backup_last_timestamp_seconds) > 2 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.scope }} has no backup from the last two days. Run patronictl backup list."

  - name: howdah-pooler
    rules:
      - alert: PoolerDown
        expr: howdah_pooler_up == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The pooler on {{ $labels.name }} does not answer. Read the member's log."
      - alert: PoolerClientsWait
        expr: howdah_pooler_longest_wait_seconds > 5
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Clients of the pooler on {{ $labels.name }} wait more than 5 s for a server. In session mode, run patronictl check. In transaction mode, look for long transactions."
      - alert: PoolerNearLimit
        expr: (howdah_pooler_clients_active + howdah_pooler_clients_waiting) / howdah_pooler_clients_limit > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The pooler on {{ $labels.name }} has more than 80 % of the clients that it admits. Raise max_client_conn."
