# The name of the cluster and of its objects. It defaults to the release's name, and can be set only when the cluster is installed.
resourceName: ""

replicas: 3

image: howdah:pg17
imagePullPolicy: IfNotPresent
# Names of Secrets with credentials for a private registry.
imagePullSecrets: []

# The Secret whose key `secret` holds the output of `howdah secret`. The members derive their passwords and certificates from it, use TLS, and run the
# embedded store, routers and poolers. It can be set only when the cluster is installed.
clusterSecret: ""

# Without `clusterSecret`: the Secret that holds the `superuser`, `replication` and `restapi` passwords. Defaults to the release name.
secret: ""

# Each member's volume. An empty class selects the default StorageClass.
storage:
  size: 5Gi
  class: ""

# Sized for a small database. The memory must cover shared_buffers and all sessions. There is no CPU limit, because a throttled member
# renews its lease too late.
resources:
  requests: {cpu: 250m, memory: 1Gi}
  limits: {memory: 1Gi}

# The size of /dev/shm. Parallel queries and index builds use it, and it counts towards the memory limit.
sharedMemory: 256Mi

# Labels that a member's node must have, and taints that a member tolerates, as in a pod.
nodeSelector: {}
tolerations: []
# As in a pod. The members prefer different nodes, unless you give a `podAntiAffinity`.
affinity: {}
# As in a pod, with the members as the default `labelSelector`. Without it, the members prefer different zones.
topologySpreadConstraints: []
priorityClassName: ""

podLabels: {}
podAnnotations: {}

# Leaves runAsUser, runAsGroup and fsGroup to the platform, as OpenShift requires. The data belongs to the user that created it, so set this at the install.
assignedUser: false

# An existing service account for the pods, or annotations for one that the chart creates, such as a cloud identity for the bucket.
serviceAccountName: ""
serviceAccountAnnotations: {}

# The type and the annotations of the Services for clients. The default type is ClusterIP.
serviceType: ""
serviceAnnotations: {}

# More volumes and their mounts, as in a pod, for example for certificates or init scripts.
extraVolumes: []
extraVolumeMounts: []

# Where the cluster keeps its state: `kubernetes`, `members` (the embedded store), or `other` (a store that you configure in `variables`,
# for example with PATRONI_ETCD3_HOSTS).
store: kubernetes

# Runs PgBouncer in each member, behind the Service <release>-pooler on port 6432.
pooler: false

# Set this if you give the REST API a certificate (PATRONI_RESTAPI_CERTFILE). The probes and the PodMonitor then use HTTPS, and each member's API is
# addressed as <pod>.<release>-members.<namespace>.svc, so the certificate must cover those names.
https: false

backups:
  # s3://bucket/path, azure://container/path, gs://bucket/path, or /backups if `claim` is set. Leave empty to disable backups.
  repository: ""
  # A ReadWriteMany PersistentVolumeClaim that all members mount at /backups.
  claim: ""

# Adds a PodMonitor for the Prometheus Operator, so that the members' metrics are scraped.
monitor: false
# Its labels. kube-prometheus-stack reads only those with its own release, as in {release: kube-prometheus-stack}.
monitorLabels: {}
# The PodMonitor's `tlsConfig`, with `https`. Prometheus connects to a pod's address, so it needs `serverName` as well as `ca`.
monitorTLS: {}

# Roles and databases, as in docs/roles.md. A role's `passwordSecret` names the Secret and the key that hold its password, for example:
#   roles: {shop: {passwordSecret: {name: shop-roles, key: shop}}}
#   databases: {shop: {owner: shop, extensions: [pg_trgm]}}
roles: {}
databases: {}

# Any other variables from docs/settings.md, for example PATRONI_TTL: "20". A value may be a map or a list.
variables: {}
# Names of Secrets that hold more variables, such as bucket credentials.
variablesFrom: []
