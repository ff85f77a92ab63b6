# What `make bench` needs to run Patroni beside Howdah: the same PostgreSQL, Patroni's dependencies, etcd and HAProxy. Patroni itself is mounted from
# the copy that tests/support/install/python.sh installs, because Debian's is older than the one whose contract Howdah follows.
ARG BASE=howdah-postgresql:17
FROM ${BASE}
USER 0
RUN set -eu; \
    apt-get update -qq; \
    DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends patroni python3-etcd etcd-server haproxy tini curl >/dev/null; \
    apt-get clean; rm -rf /var/lib/apt/lists/*
USER 999:999
ENV PYTHONPATH=/opt
ENTRYPOINT ["tini", "--"]
# Patroni exits if it reaches an etcd that has yet to settle on its version.
CMD until curl -s --noproxy '*' 127.0.0.1:2379/version | grep -q 'cluster":"3.[1-9]'; do sleep 0.2; done; exec python3 -m patroni
