# Like zookeeper.yml, but the members get the ZooKeeper servers' addresses from Exhibitor. `make demo DEMO=exhibitor` starts it with generated
# passwords. Exhibitor is unmaintained, so HAProxy stands in for it and serves the one response that the members need.
services:
  exhibitor:
    image: ${HAPROXY_IMAGE:-howdah-haproxy}
    restart: unless-stopped
    command:
      - sh
      - -c
      - |
        cat >/tmp/exhibitor.cfg <<'END'
        defaults
            mode http
            timeout client 10s
            timeout connect 1s
            timeout server 10s
        frontend exhibitor
            bind *:8080
            http-request return status 200 content-type application/json string '{"servers":["zookeeper1","zookeeper2","zookeeper3"],"port":2181}' if { path /exhibitor/v1/cluster/list }
        END
        exec haproxy -db -f /tmp/exhibitor.cfg
  zookeeper1: {extends: {file: zookeeper.yml, service: zookeeper1}}
  zookeeper2: {extends: {file: zookeeper.yml, service: zookeeper2}}
  zookeeper3: {extends: {file: zookeeper.yml, service: zookeeper3}}
  howdah1:
    extends: {file: zookeeper.yml, service: howdah1}
    environment: &environment
      PATRONI_ZOOKEEPER_HOSTS: ""
      PATRONI_EXHIBITOR_HOSTS: exhibitor
      PATRONI_EXHIBITOR_PORT: "8080"
  howdah2:
    extends: {file: zookeeper.yml, service: howdah2}
    environment: *environment
  howdah3:
    extends: {file: zookeeper.yml, service: howdah3}
    environment: *environment
  router: {extends: {file: zookeeper.yml, service: router}}

volumes:
  howdah1:
  howdah2:
  howdah3:
  zookeeper1:
  zookeeper2:
  zookeeper3:
