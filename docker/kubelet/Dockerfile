# One machine of the tests' Kubernetes cluster, either a node or the control plane. The Kubernetes binaries are mounted at /kubernetes.
ARG BASE=debian:trixie-slim
FROM ${BASE}
RUN set -eu; \
    apt-get update -qq; \
    DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends \
        containerd containernetworking-plugins etcd-server iproute2 iptables mount openssl procps runc >/dev/null; \
    apt-get clean; rm -rf /var/lib/apt/lists/*
COPY machine.sh /usr/local/bin/
ENV PATH=/kubernetes:$PATH KUBECONFIG=/shared/kubeconfig
# These directories are volumes because overlay file systems cannot be stacked.
VOLUME /var/lib/containerd /var/lib/kubelet /data
ENTRYPOINT ["sh", "/usr/local/bin/machine.sh"]
