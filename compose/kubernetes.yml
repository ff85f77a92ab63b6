# A Kubernetes API server without nodes, three members that are registered with it as pods, and a router. `make demo DEMO=kubernetes` starts them with
# generated passwords. The manifests for a real Kubernetes cluster are in compose/kubernetes.
x-member: &member
  image: ${HOWDAH_IMAGE:-howdah}
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  stop_grace_period: 60s
  depends_on:
    kubernetes: {condition: service_healthy}
  environment: &environment
    PATRONI_SCOPE: demo
    # Kubernetes sets these two variables in every pod. The `account` volume provides the service account that goes with them.
    KUBERNETES_SERVICE_HOST: kubernetes
    KUBERNETES_SERVICE_PORT: "6443"
    PATRONI_KUBERNETES_LABELS: "{application: howdah}"
    PATRONI_KUBERNETES_SCOPE_LABEL: cluster-name
    PATRONI_KUBERNETES_ROLE_LABEL: role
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
  kubernetes:
    image: ${CONTROL_PLANE_IMAGE:-howdah-control-plane}
    restart: unless-stopped
    hostname: kubernetes
    # The image's own check, which Podman drops when it builds. The members wait for it.
    healthcheck: {test: [CMD, test, -e, /tmp/ready], interval: 2s, timeout: 5s, start_period: 120s}
    environment:
      PODS: howdah1 howdah2 howdah3
    volumes:
      - ./kubernetes:/compose:ro
      - control-plane:/var/lib/control-plane
      - account:/var/run/secrets/kubernetes.io/serviceaccount
  howdah1:
    <<: *member
    hostname: howdah1
    volumes:
      - howdah1:/var/lib/postgresql
      - account:/var/run/secrets/kubernetes.io/serviceaccount:ro
    environment:
      <<: *environment
      PATRONI_NAME: howdah1
      PATRONI_POSTGRESQL_CONNECT_ADDRESS: howdah1:5432
      PATRONI_RESTAPI_CONNECT_ADDRESS: howdah1:8008
  howdah2:
    <<: *member
    hostname: howdah2
    volumes:
      - howdah2:/var/lib/postgresql
      - account:/var/run/secrets/kubernetes.io/serviceaccount:ro
    environment:
      <<: *environment
      PATRONI_NAME: howdah2
      PATRONI_POSTGRESQL_CONNECT_ADDRESS: howdah2:5432
      PATRONI_RESTAPI_CONNECT_ADDRESS: howdah2:8008
  howdah3:
    <<: *member
    hostname: howdah3
    volumes:
      - howdah3:/var/lib/postgresql
      - account:/var/run/secrets/kubernetes.io/serviceaccount:ro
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
  control-plane:
  account:
