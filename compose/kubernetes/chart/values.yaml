# The cluster is named after the release: helm install demo compose/kubernetes/chart
replicas: 3

image: howdah:pg17
imagePullPolicy: IfNotPresent
# Names of Secrets with credentials for a private registry.
imagePullSecrets: []

# The Secret that holds the `superuser`, `replication` and `restapi` passwords. Defaults to the release name.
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

# Where the cluster keeps its state: `kubernetes`, `members` (the embedded store), or `other` (a store that you configure in `variables`,
# for example with PATRONI_ETCD3_HOSTS).
store: kubernetes

backups:
  # s3://bucket/path, azure://container/path, gs://bucket/path, or /backups if `claim` is set. Leave empty to disable backups.
  repository: ""
  # A ReadWriteMany PersistentVolumeClaim that all members mount at /backups.
  claim: ""

# Adds a PodMonitor for the Prometheus Operator, so that the members' metrics are scraped.
monitor: false

# Any other variables from docs/settings.md, for example PATRONI_TTL: "20"
variables: {}
# Names of Secrets that hold more variables, such as bucket credentials.
variablesFrom: []
