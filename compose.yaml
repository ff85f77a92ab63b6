# `docker compose up` starts three members in the production mode, with backups and a router on localhost (docs/try-it.md).
# After you change a variable, `compose/rollout.sh` replaces the members one at a time.
x-variables: &variables
  PATRONI_MEMBERS: howdah1,howdah2,howdah3
  PATRONI_SECRET_FILE: /secret/cluster
  PATRONI_SCOPE: demo
  PATRONI_APPLICATION_USERNAME: &user app
  PATRONI_APPLICATION_PASSWORD: &password ${PATRONI_APPLICATION_PASSWORD:-demo}
  # Further roles, and with PATRONI_DATABASES further databases, can be added at any time (docs/roles.md).
  PATRONI_ROLES: |
    monitor: {password_file: /secret/monitor, member_of: [pg_monitor], connection_limit: 5}
  PATRONI_POSTGRESQL_PARAMETERS_WORK_MEM: 8MB
  PATRONI_POSTGRESQL_PARAMETERS_MAX_CONNECTIONS: "100"
  PATRONI_BACKUP_REPOSITORY: /backups
  PATRONI_BACKUP_TRIAL_SCHEDULE: 0 3 * * 6
  PATRONI_BACKUP_TRIAL_AT_ONCE: "true"
  # The members share one machine, so none may size its memory settings for the whole of it.
  PATRONI_TUNE_BY_MEMORY: "false"
  PATRONI_LOG_DEDUPLICATE_HEARTBEAT_LOGS: "true"

x-confined: &confined
  image: ${HOWDAH_IMAGE:-howdah}
  # The image is built from this checkout, and no registry has it.
  pull_policy: never
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-member: &member
  <<: *confined
  environment: *variables
  restart: unless-stopped
  stop_grace_period: 60s
  shm_size: 1g
  # The image's own check, which Podman drops when it builds. The router waits for it.
  healthcheck: {test: [CMD, howdah, healthcheck, --watch], interval: 1s, timeout: 75s, start_period: 24h, retries: 3}
  depends_on:
    secret: {condition: service_completed_successfully}

services:
  # Makes the cluster's secret and the password of `monitor`, once. Compose builds the image for this service if there is none.
  secret:
    <<: *confined
    build:
      context: .
      dockerfile: docker/Dockerfile
      args:
        BASE: ${HOWDAH_BASE:-debian:trixie-slim}
        RUST: ${HOWDAH_RUST:-rust:1-bookworm}
    command: [sh, -ec, "umask 077; for name in cluster monitor; do [ -s $$name ] || { howdah secret >draft; sync draft; mv draft $$name; }; done"]
    volumes: [secret:/var/lib/postgresql]
    network_mode: none
    healthcheck: {disable: true}
  howdah1:
    <<: *member
    hostname: howdah1
    volumes: [data1:/var/lib/postgresql, backups:/backups, secret:/secret:ro]
  howdah2:
    <<: *member
    hostname: howdah2
    volumes: [data2:/var/lib/postgresql, backups:/backups, secret:/secret:ro]
  howdah3:
    <<: *member
    hostname: howdah3
    volumes: [data3:/var/lib/postgresql, backups:/backups, secret:/secret:ro]
  router:
    <<: *confined
    restart: unless-stopped
    depends_on:
      howdah1: {condition: service_healthy}
      howdah2: {condition: service_healthy}
      howdah3: {condition: service_healthy}
    environment:
      PATRONI_MEMBERS: howdah1,howdah2,howdah3
      PATRONI_ROUTER_STATUS_LISTEN: 0.0.0.0:7000
      DEMO_USER: *user
      DEMO_PASSWORD: *password
    tmpfs: [/var/lib/postgresql]
    ports:
      - 127.0.0.1:${HOWDAH_PRIMARY_PORT:-5000}:5000
      - 127.0.0.1:${HOWDAH_REPLICA_PORT:-5001}:5001
      - 127.0.0.1:${HOWDAH_STATS_PORT:-7000}:7000
    command:
      - sh
      - -c
      - |
        # After a reboot the router may start before any member leads.
        leader="howdah1   # or whichever member leads" standby=howdah1
        for member in howdah1 howdah2 howdah3; do
          if env -u PATRONI_MEMBERS PATRONI_RESTAPI_LISTEN=$$member:8008 howdah healthcheck leader 2>/dev/null; then leader=$$member; else standby=$$member; fi
        done
        printf '%s\n' "
        Connect (the router follows the primary):
          read-write  postgres://$$DEMO_USER:$$DEMO_PASSWORD@localhost:${HOWDAH_PRIMARY_PORT:-5000}/$$DEMO_USER
          read-only   postgres://$$DEMO_USER:$$DEMO_PASSWORD@localhost:${HOWDAH_REPLICA_PORT:-5001}/$$DEMO_USER
          the page    http://localhost:${HOWDAH_STATS_PORT:-7000}/ui

        In another terminal, kill the leader, write again, and bring it back as a standby:
          docker compose kill $$leader
          docker compose exec router psql postgres://$$DEMO_USER:$$DEMO_PASSWORD@localhost:5000/$$DEMO_USER -c \"CREATE TABLE IF NOT EXISTS survived (); INSERT INTO survived DEFAULT VALUES\"
          docker compose start $${leader%% *}

        See which member leads:
          docker compose exec $$standby patronictl list

        Remove the demo and its data:
          docker compose down --volumes
        "
        exec howdah router

volumes:
  secret:
  backups:
  data1:
  data2:
  data3:
