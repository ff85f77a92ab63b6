# ZooKeeper from Debian, for the demo and the tests. ZOOKEEPER_ID is this server's number, ZOOKEEPER_SERVERS names all of them.
ARG BASE=debian:trixie-slim
FROM ${BASE}
# The slim base image has no directory for manual pages, and Java's `update-alternatives` fails without it.
RUN set -eu; \
    mkdir -p /usr/share/man/man1; \
    apt-get update -qq; \
    DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends libzookeeper-java default-jre-headless >/dev/null; \
    apt-get clean; rm -rf /var/lib/apt/lists/*; \
    install -d -m 1777 /var/lib/zookeeper
COPY zookeeper.sh /usr/local/lib/zookeeper/
USER 65534:65534
EXPOSE 2181 2888 3888
CMD ["sh", "/usr/local/lib/zookeeper/zookeeper.sh"]
