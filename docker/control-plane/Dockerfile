# A minimal Kubernetes control plane for the demo, in one container: the API server that `docker/kubernetes` compiles, and its etcd.
ARG BASE=debian:trixie-slim
FROM howdah-kubernetes AS server
FROM ${BASE}
RUN set -eu; \
    apt-get update -qq; \
    DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends etcd-server kubectl openssl >/dev/null; \
    apt-get clean; rm -rf /var/lib/apt/lists/* /var/lib/etcd/*; \
    install -d -o 65534 -g 65534 /var/lib/control-plane /var/run/secrets/kubernetes.io/serviceaccount
COPY --from=server /usr/local/bin/kube-apiserver /usr/local/bin/
COPY control-plane.sh /usr/local/lib/
USER 65534:65534
ENV HOME=/var/lib/control-plane
EXPOSE 6443
HEALTHCHECK --interval=2s --timeout=5s --start-period=120s CMD ["test", "-e", "/tmp/ready"]
CMD ["sh", "/usr/local/lib/control-plane.sh"]
