# A real Kubernetes API server for the tests, without any other part of Kubernetes.
# No Debian release packages the server. bookworm is the last one with its source (1.20.2, with all libraries vendored), and has a Go compiler that
# can build it. The build takes about three minutes on two CPUs, once. apt verifies its downloads against Debian's signature.
ARG BASE=debian:bookworm-slim
FROM ${BASE} AS build
# This is a single step, so that neither the source nor the compiler stays in a layer.
# - The vendored reflect2 depends on the map internals of older Go versions, and would crash the server at the first map that it encodes as JSON.
#   It is replaced with Debian's package of the next version, which differs only in that fix.
# - Kubernetes' Makefile would run every code generator. Only the OpenAPI description is missing from the source, so only that is generated.
# - The two build tags leave out the cloud providers and Docker support.
# - Garbage collection is a fifth of the compiler's work, so it is off until the memory limit is reached.
# - The build runs in /dev/shm, because thousands of small files in an image layer would double the time.
RUN set -eu; \
    mirror=$(cat /etc/apt/sources.list /etc/apt/sources.list.d/*.sources 2>/dev/null | awk '/^(deb|URIs:) / { print $2; exit }'); \
    echo "deb-src [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror bookworm main" >/etc/apt/sources.list.d/source.list; \
    apt-get update -qq; \
    DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends golang-1.19-go golang-github-modern-go-reflect2-dev >/dev/null; \
    mkdir -p /dev/shm/download /dev/shm/go/src/k8s.io/kubernetes; \
    cd /dev/shm/download; \
    apt-get source -qq --download-only -o APT::Sandbox::User=root kubernetes; \
    tar -xzf kubernetes_*.orig.tar.gz --strip-components=1 -C /dev/shm/go/src/k8s.io/kubernetes; \
    cd /dev/shm/go/src/k8s.io/kubernetes; \
    rm -r vendor/github.com/modern-go/reflect2; \
    cp -r /usr/share/gocode/src/github.com/modern-go/reflect2 vendor/github.com/modern-go/; \
    export PATH=/usr/lib/go-1.19/bin:$PATH GOPATH=/dev/shm/go GOCACHE=/dev/shm/cache GOTMPDIR=/dev/shm GO111MODULE=off CGO_ENABLED=0 GOGC=off GOMEMLIMIT=1500MiB; \
    described=$(grep -rl --include='*.go' '+k8s:openapi-gen=' staging/src/k8s.io pkg | grep -vE '/(code-generator|sample-apiserver|testdata)/' \
        | xargs -n 1 dirname | sort -u | sed 's,^staging/src,vendor,; s,^,k8s.io/kubernetes/,' | paste -sd,); \
    go build -o /tmp/openapi-gen ./vendor/k8s.io/kube-openapi/cmd/openapi-gen; \
    /tmp/openapi-gen -i "$described" -p k8s.io/kubernetes/pkg/generated/openapi -O zz_generated.openapi -r /dev/null \
        -h vendor/k8s.io/code-generator/hack/boilerplate.go.txt; \
    version=$(KUBE_ROOT=. KUBE_GO_PACKAGE=k8s.io/kubernetes bash -c '. hack/lib/version.sh; kube::version::ldflags'); \
    go build -o /kubernetes/kube-apiserver -tags providerless,dockerless -ldflags "-s -w $version" ./cmd/kube-apiserver; \
    cd /; \
    rm -rf /tmp/* /usr/lib/go-1.19 /usr/share/go-1.19 /usr/share/gocode /etc/apt/sources.list.d/source.list /var/lib/apt/lists/* /var/cache/apt/*

FROM scratch
COPY --from=build /kubernetes/ /usr/local/bin/
USER 65534:65534
ENTRYPOINT ["kube-apiserver"]
