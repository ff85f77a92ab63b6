#!/bin/sh
# kubernetes.sh [find]: puts a Kubernetes API server under target/, for the tests, and prints its directory.
#
# It comes from conda-forge if micromamba is installed. Otherwise it is compiled in an image, which takes minutes. With `find`, the script fails
# instead of compiling, for tests that cannot wait that long.
set -eu
cd "$(dirname "$0")/../../.."

! command -v micromamba >/dev/null || exec tests/support/install/conda.sh kubernetes-1.20 kubernetes-server=1.20

say() { echo "kubernetes.sh: $*" >&2; }

# Like the image, the copy is identified by the Dockerfile's hash, so a changed Dockerfile gives a new server.
recipe=$(sha256sum docker/kubernetes/Dockerfile | cut -c 1-12)
folder=${CARGO_TARGET_DIR:-target}/servers/kubernetes-$recipe
if [ -x "$folder/kube-apiserver" ]; then
    (cd "$folder" && pwd)
    exit 0
fi
if [ "${1:-}" = find ]; then
    say "there is no kube-apiserver under target/ yet: tests/support/install/kubernetes.sh builds one, once, in some minutes"
    exit 1
fi

mkdir -p "$folder"
# The lock keeps concurrent calls from building the server twice.
exec 9>"$folder/lock"
flock 9
[ -x "$folder/kube-apiserver" ] && { (cd "$folder" && pwd); exit 0; }

docker info >/dev/null 2>&1 || { say "Docker does not answer, and the server is built in a container"; exit 1; }
say "building the image howdah-kubernetes, which takes some minutes where it is not here yet"
docker/image.sh kubernetes >&2 || {
    say "no image: it needs Debian's mirror with the source of bookworm's package kubernetes; what failed is above"
    exit 1
}
container=$(docker create howdah-kubernetes)
trap 'docker rm -f "$container" >/dev/null' EXIT
docker cp "$container:/usr/local/bin/kube-apiserver" "$folder/copy" >&2
mv "$folder/copy" "$folder/kube-apiserver"
(cd "$folder" && pwd)
