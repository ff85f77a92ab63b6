#!/bin/sh
# machine.sh control | node NUMBER: runs one machine of a Kubernetes cluster with the nodes node1 to node3. All machines share the volume /shared.
set -eu
address=$(hostname -i)

# Packets for pods and Services must never leave the cluster's own network.
ip route del default
ip route add 10.96.0.0/16 dev eth0
echo 1 >/proc/sys/net/ipv4/ip_forward
for number in 1 2 3; do
    until peer=$(getent hosts "node$number"); do sleep 0.2; done
    [ "${peer%% *}" = "$address" ] || ip route add "10.244.$number.0/24" via "${peer%% *}"
done

control() {
    cd /shared
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2 -keyout server.key -out ca.pem -subj /CN=authority 2>/dev/null
    openssl req -x509 -key server.key -CA ca.pem -CAkey server.key -days 2 -out server.pem -subj /CN=control \
        -addext "subjectAltName=IP:$address,IP:10.96.0.1" -addext basicConstraints=critical,CA:FALSE
    openssl pkey -in server.key -pubout -out account.pem
    token=$(openssl rand -hex 24)
    echo "$token,administrator,1,system:masters" >tokens.csv
    cat >starting <<END
{"apiVersion": "v1", "kind": "Config", "current-context": "test",
 "clusters": [{"name": "test", "cluster": {"server": "https://$address:6443", "certificate-authority": "/shared/ca.pem"}}],
 "users": [{"name": "test", "user": {"token": "$token"}}],
 "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}]}
END
    etcd --data-dir /data/etcd --unsafe-no-fsync --log-level error &
    kube-apiserver --etcd-servers=http://127.0.0.1:2379 --advertise-address="$address" --tls-cert-file=server.pem --tls-private-key-file=server.key \
        --token-auth-file=tokens.csv --authorization-mode=RBAC --service-account-key-file=account.pem --service-account-signing-key-file=server.key \
        --service-account-issuer=howdah --service-cluster-ip-range=10.96.0.0/16 --kubelet-preferred-address-types=InternalIP \
        --kubelet-client-certificate=server.pem --kubelet-client-key=server.key &
    until kubectl --kubeconfig starting get --raw /readyz >/dev/null 2>&1; do sleep 1; done
    mv starting "$KUBECONFIG"
    kube-controller-manager --kubeconfig="$KUBECONFIG" --leader-elect=false --secure-port=0 --root-ca-file=ca.pem &
    kube-scheduler --kubeconfig="$KUBECONFIG" --leader-elect=false --secure-port=0 &
    # The scheduler chooses among the nodes' volumes, so that the members spread.
    kubectl create -f - <<END
{"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "provisioner": "kubernetes.io/no-provisioner", "volumeBindingMode": "WaitForFirstConsumer",
 "metadata": {"name": "local", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}}}
END
    # The template stands in for a name server outside.
    printf '.:53 {\n bind %s\n kubernetes cluster.local {\n  kubeconfig %s\n }\n template ANY ANY svc {\n  rcode NXDOMAIN\n }\n}\n' \
        "$address" "$KUBECONFIG" >/etc/Corefile
    coredns -conf /etc/Corefile &
    # The tests' clients connect through this machine's kube-proxy, which needs a Node object.
    kubectl create -f - <<END
{"apiVersion": "v1", "kind": "Node", "metadata": {"name": "control"}, "spec": {"unschedulable": true},
 "status": {"addresses": [{"type": "InternalIP", "address": "$address"}]}}
END
}

node() {
    # The kubelet would change these settings for the whole host. Mount files over them, in this container only, that hold the values it wants.
    for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
        kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
        file=$(mktemp)
        echo "${setting#*=}" >"$file"
        mount --bind "$file" "/proc/sys/${setting%=*}"
    done
    mount --make-rshared /
    # The pods' cgroups are created below this container's cgroup, which is the only one it sees, so that must be writable.
    for groups in $(findmnt -rn -t cgroup,cgroup2 -o TARGET); do mount -o remount,bind,rw "$groups"; done
    # The kubelet requires /dev/kmsg, but the kernel log belongs to the host.
    ln -s /dev/null /dev/kmsg
    if [ -e /sys/fs/cgroup/cgroup.controllers ]; then
        # With cgroup v2, a group can delegate its controllers only if it has no processes of its own.
        mkdir /sys/fs/cgroup/machine
        for process in 1 $$; do echo "$process" >/sys/fs/cgroup/machine/cgroup.procs; done
        controllers=$(sed 's/[a-z_]\+/+&/g' /sys/fs/cgroup/cgroup.controllers)
        echo "$controllers" >/sys/fs/cgroup/cgroup.subtree_control
    fi
    mkdir -p /etc/cni/net.d
    cat >/etc/cni/net.d/pods.conflist <<END
{"cniVersion": "0.4.0", "name": "pods",
 "plugins": [{"type": "ptp", "ipam": {"type": "host-local", "subnet": "10.244.$1.0/24", "routes": [{"dst": "0.0.0.0/0"}]}}]}
END
    cat >/etc/containerd/config.toml <<END
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "howdah:pause"
restrict_oom_score_adj = true
disable_apparmor = true
cni.bin_dir = "/usr/lib/cni"
END
    names=$(getent hosts control)
    cat >/etc/kubelet.json <<END
{"apiVersion": "kubelet.config.k8s.io/v1beta1", "kind": "KubeletConfiguration",
 "authentication": {"x509": {"clientCAFile": "/shared/ca.pem"}}, "authorization": {"mode": "AlwaysAllow"},
 "cgroupsPerQOS": false, "enforceNodeAllocatable": [], "failSwapOn": false, "oomScoreAdj": 0,
 "clusterDNS": ["${names%% *}"], "clusterDomain": "cluster.local", "resolvConf": "/dev/null",
 "imageGCHighThresholdPercent": 100, "evictionHard": {"nodefs.available": "0%"}}
END
    containerd --log-level warn &
    until [ -e "$KUBECONFIG" ]; do sleep 0.2; done
    kubelet --config=/etc/kubelet.json --kubeconfig="$KUBECONFIG" --node-ip="$address" &
    echo $! >/run/kubelet.pid
    volume "$1" a
    volume "$1" b
}

volume() {
    mkdir "/data/$2"
    kubectl create -f - <<END
{"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "node$1$2"},
 "spec": {"capacity": {"storage": "5Gi"}, "accessModes": ["ReadWriteOnce"], "local": {"path": "/data/$2"}, "storageClassName": "local",
  "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["node$1"]}]}]}}}}
END
}

"$@"
# The zeros keep kube-proxy from changing the host's connection tracking settings.
exec kube-proxy --kubeconfig="$KUBECONFIG" --cluster-cidr=10.244.0.0/16 --oom-score-adj=0 \
    --conntrack-max-per-core=0 --conntrack-tcp-timeout-established=0 --conntrack-tcp-timeout-close-wait=0
