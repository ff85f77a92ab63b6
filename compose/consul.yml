# Three Consul servers, three members that use one server each, and a router. `make demo DEMO=consul` starts them with generated passwords.
x-consul: &consul
  image: ${CONSUL_IMAGE:-howdah-consul}
  restart: unless-stopped
  # A session's TTL can be as short as half of the members' ttl, which is below Consul's default minimum of 10 seconds.
  command: ["consul", "agent", "-server", "-bootstrap-expect=3", "-data-dir=/var/lib/consul/data", "-client=0.0.0.0",
    "-retry-join=consul1", "-retry-join=consul2", "-retry-join=consul3", "-retry-interval=1s", "-log-level=warn",
    "-hcl=session_ttl_min = \"2s\"", "-hcl=performance { raft_multiplier = 1 }"]

x-member: &member
  image: ${HOWDAH_IMAGE:-howdah}
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  stop_grace_period: 60s
  environment: &environment
    PATRONI_SCOPE: demo
    PATRONI_SUPERUSER_PASSWORD: ${PATRONI_SUPERUSER_PASSWORD:?run make demo, or set it}
    PATRONI_REPLICATION_PASSWORD: ${PATRONI_REPLICATION_PASSWORD:?run make demo, or set it}
    # Applications connect as this role, which is not a superuser. It gets a database of the same name.
    PATRONI_APPLICATION_USERNAME: app
    PATRONI_APPLICATION_PASSWORD: ${PATRONI_APPLICATION_PASSWORD:?run make demo, or set it}
    # On a new leader, `/primary` returns 200 only once PostgreSQL accepts writes.
    PATRONI_RESTAPI_PRIMARY_WHEN: writable
    # A leader that disappears is replaced after at most this many seconds. Raise it if your network often stalls for longer.
    PATRONI_TTL: "10"
    PATRONI_LOOP_WAIT: "2"
    PATRONI_RETRY_TIMEOUT: "3"
    # Commits wait for one standby, so a failover loses no acknowledged commit, and a dead leader is replaced before its lease ends.
    PATRONI_SYNCHRONOUS_MODE: quorum

services:
  consul1:
    <<: *consul
    hostname: consul1
    volumes: [consul1:/var/lib/consul]
  consul2:
    <<: *consul
    hostname: consul2
    volumes: [consul2:/var/lib/consul]
  consul3:
    <<: *consul
    hostname: consul3
    volumes: [consul3:/var/lib/consul]
  howdah1:
    <<: *member
    hostname: howdah1
    volumes: [howdah1:/var/lib/postgresql]
    environment:
      <<: *environment
      PATRONI_NAME: howdah1
      PATRONI_CONSUL_HOST: consul1:8500
      PATRONI_POSTGRESQL_CONNECT_ADDRESS: howdah1:5432
      PATRONI_RESTAPI_CONNECT_ADDRESS: howdah1:8008
  howdah2:
    <<: *member
    hostname: howdah2
    volumes: [howdah2:/var/lib/postgresql]
    environment:
      <<: *environment
      PATRONI_NAME: howdah2
      PATRONI_CONSUL_HOST: consul2:8500
      PATRONI_POSTGRESQL_CONNECT_ADDRESS: howdah2:5432
      PATRONI_RESTAPI_CONNECT_ADDRESS: howdah2:8008
  howdah3:
    <<: *member
    hostname: howdah3
    volumes: [howdah3:/var/lib/postgresql]
    environment:
      <<: *environment
      PATRONI_NAME: howdah3
      PATRONI_CONSUL_HOST: consul3:8500
      PATRONI_POSTGRESQL_CONNECT_ADDRESS: howdah3:5432
      PATRONI_RESTAPI_CONNECT_ADDRESS: howdah3:8008
  router:
    <<: *member
    command: ["howdah", "router"]
    environment:
      PATRONI_ROUTER_MEMBERS: howdah1:8008,howdah2:8008,howdah3:8008
      # Longer than the lease plus an election, so that no client is refused during a failover.
      PATRONI_ROUTER_WAIT: "20"
      # Serves the status page. `ports` publishes it on the host's loopback address only.
      PATRONI_ROUTER_STATUS_LISTEN: 0.0.0.0:7000
    tmpfs: [/var/lib/postgresql]
    ports:
      - 127.0.0.1:${HOWDAH_PRIMARY_PORT:-5000}:5000
      - 127.0.0.1:${HOWDAH_REPLICA_PORT:-5001}:5001
      - 127.0.0.1:${HOWDAH_STATS_PORT:-7000}:7000

volumes:
  howdah1:
  howdah2:
  howdah3:
  consul1:
  consul2:
  consul3:
