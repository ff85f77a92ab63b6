# The last Consul that Debian packaged (1.8.7, in bullseye), for the demo and the tests. It is a single binary that needs only libc.
ARG BASE=debian:trixie-slim
FROM ${BASE}
RUN set -eu; \
    mirror=$(cat /etc/apt/sources.list /etc/apt/sources.list.d/*.sources 2>/dev/null | awk '/^(deb|URIs:) / { print $2; exit }'); \
    echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror bullseye main" >/tmp/bullseye.list; \
    options="-qq -o Dir::Etc::SourceList=/tmp/bullseye.list -o Dir::Etc::SourceParts=- -o Acquire::Check-Valid-Until=false -o APT::Sandbox::User=root"; \
    cd /tmp; \
    apt-get $options update; \
    apt-get $options download consul; \
    dpkg -x consul_*.deb /tmp/consul; \
    install -m 755 /tmp/consul/usr/bin/consul /usr/local/bin/consul; \
    install -d -m 1777 /var/lib/consul; \
    apt-get clean; rm -rf /tmp/* /var/lib/apt/lists/*
USER 65534:65534
EXPOSE 8300 8301 8500
STOPSIGNAL SIGINT
CMD ["consul", "agent", "-server", "-bootstrap", "-client", "0.0.0.0", "-data-dir", "/var/lib/consul/data"]
