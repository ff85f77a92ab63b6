#!/bin/sh
# Runs a Kubernetes API server with its own etcd. Creates the members' service account and role from compose/kubernetes (mounted at /compose), and a
# pod for each name in PODS.
#
# There are no nodes and no controllers, so the pods are only API objects. Any container with the service account in
# /var/run/secrets/kubernetes.io/serviceaccount can act as one of them.
set -eu
home=/var/lib/control-plane
account=/var/run/secrets/kubernetes.io/serviceaccount
name=${HOSTNAME:-kubernetes}
cd "$home"
rm -f /tmp/ready

# Create the credentials only once. Members that keep running while this container restarts still use the same CA and token.
if [ ! -e "$account/namespace" ]; then
    umask 077
    token() { od -An -N24 -tx1 /dev/urandom | tr -d ' \n'; }
    key="-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 3650"
    # shellcheck disable=SC2086  # several options
    openssl req -x509 $key -keyout ca.key -out ca.pem -subj "/CN=$name authority" 2>/dev/null
    # shellcheck disable=SC2086
    openssl req -x509 $key -CA ca.pem -CAkey ca.key -keyout server.key -out server.pem -subj "/CN=$name" \
        -addext "subjectAltName=DNS:$name,DNS:localhost" -addext basicConstraints=critical,CA:FALSE 2>/dev/null
    openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:prime256v1 -out account.key
    openssl pkey -in account.key -pubout -out account.pem
    token >admin.token
    token >member.token
    umask 022
    cat ca.pem >"$account/ca.crt"
    cat member.token >"$account/token"
    echo default >"$account/namespace"
fi

# Write the token file on every start, because an existing volume may have the account under another name.
(umask 077 && printf '%s,administrator,1,"system:masters"\n%s,system:serviceaccount:default:demo,2\n' \
    "$(cat admin.token)" "$(cat member.token)" >tokens.csv)

etcd --data-dir "$home/etcd" --log-level warn &
kube-apiserver --etcd-servers=http://127.0.0.1:2379 --secure-port=6443 --tls-cert-file=server.pem --tls-private-key-file=server.key \
    --client-ca-file=ca.pem --token-auth-file=tokens.csv --authorization-mode=RBAC --service-account-key-file=account.pem \
    --service-account-signing-key-file=account.key --service-account-issuer=howdah --service-cluster-ip-range=10.96.0.0/16 \
    --disable-admission-plugins=ServiceAccount --endpoint-reconciler-type=none --cert-dir=/tmp &
server=$!
trap 'kill "$server"; wait "$server"; exit 0' TERM INT

ask() {
    kubectl --server=https://localhost:6443 --certificate-authority=ca.pem --token="$(cat admin.token)" "$@"
}
until ask get --raw /readyz >/dev/null 2>&1; do
    kill -0 "$server" || exit 1
    sleep 0.2
done
# Apply only the account and its permissions. The other manifests would need controllers.
ask apply -f /compose/base/serviceaccount.yaml -f /compose/base/rolebinding.yaml -f /compose/configmaps/role.yaml >/dev/null
for pod in ${PODS:-}; do
    ask apply -f - >/dev/null <<POD
apiVersion: v1
kind: Pod
metadata: {name: $pod, labels: {application: howdah, cluster-name: demo}}
spec: {containers: [{name: howdah, image: howdah}]}
POD
done
touch /tmp/ready
wait "$server"
