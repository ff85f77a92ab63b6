# Three etcd servers with the old v2 API enabled, three members that use it, and a router. `make demo DEMO=etcd2` starts them with generated
# passwords. For a new cluster, use etcd.yml.
x-etcd: &etcd
  image: ${ETCD_IMAGE:-howdah-etcd}
  restart: unless-stopped

x-member: &member
  image: ${HOWDAH_IMAGE:-howdah}
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  stop_grace_period: 60s
  environment: &environment
    PATRONI_SCOPE: demo
    PATRONI_ETCD_HOSTS: etcd1:2379,etcd2:2379,etcd3:2379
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
  etcd1:
    <<: *etcd
    environment: &etcd-environment
      ETCD_NAME: etcd1
      ETCD_DATA_DIR: /var/lib/etcd/data
      ETCD_ENABLE_V2: "true"
      ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
      ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
      ETCD_INITIAL_CLUSTER: etcd1=http://etcd1:2380,etcd2=http://etcd2:2380,etcd3=http://etcd3:2380
      ETCD_INITIAL_CLUSTER_STATE: new
      ETCD_INITIAL_CLUSTER_TOKEN: howdah-demo
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://etcd1:2380
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd1:2379
    command: ["etcd"]
  etcd2:
    <<: *etcd
    environment:
      <<: *etcd-environment
      ETCD_NAME: etcd2
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://etcd2:2380
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd2:2379
    command: ["etcd"]
  etcd3:
    <<: *etcd
    environment:
      <<: *etcd-environment
      ETCD_NAME: etcd3
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://etcd3:2380
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd3:2379
    command: ["etcd"]
  howdah1:
    <<: *member
    hostname: howdah1
    volumes: [howdah1:/var/lib/postgresql]
    environment:
      <<: *environment
      PATRONI_NAME: howdah1
      PATRONI_POSTGRESQL_CONNECT_ADDRESS: howdah1:5432
      PATRONI_RESTAPI_CONNECT_ADDRESS: howdah1:8008
  howdah2:
    <<: *member
    hostname: howdah2
    volumes: [howdah2:/var/lib/postgresql]
    environment:
      <<: *environment
      PATRONI_NAME: howdah2
      PATRONI_POSTGRESQL_CONNECT_ADDRESS: howdah2:5432
      PATRONI_RESTAPI_CONNECT_ADDRESS: howdah2:8008
  howdah3:
    <<: *member
    hostname: howdah3
    volumes: [howdah3:/var/lib/postgresql]
    environment:
      <<: *environment
      PATRONI_NAME: howdah3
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
