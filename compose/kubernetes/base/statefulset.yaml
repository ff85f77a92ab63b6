apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: demo
  labels: {application: howdah, cluster-name: demo}
spec:
  replicas: 3
  serviceName: demo-members
  # Pods must not start in order: after a power failure, the only member that may become leader could be the last one.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {application: howdah, cluster-name: demo}
  template:
    metadata:
      labels: {application: howdah, cluster-name: demo}
    spec:
      serviceAccountName: demo
      # A leader switches over before it stops, and the shutdown checkpoint can take long after many writes.
      terminationGracePeriodSeconds: 300
      # Spread the members across zones first, if the nodes have zone labels, and then across nodes.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {application: howdah, cluster-name: demo}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 1
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {application: howdah, cluster-name: demo}
      securityContext:
        runAsNonRoot: true
        runAsUser: 999
        runAsGroup: 999
        fsGroup: 999
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: howdah
          image: howdah:pg17
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          env:
            - {name: PATRONI_SCOPE, value: demo}
            # A member must have its pod's name, because the Kubernetes store keeps the member document in an annotation of that pod.
            - {name: PATRONI_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: PATRONI_KUBERNETES_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            # These labels and the scope label select the cluster's objects, so the pod template must carry all of them.
            - {name: PATRONI_KUBERNETES_LABELS, value: "{application: howdah}"}
            - {name: PATRONI_KUBERNETES_SCOPE_LABEL, value: cluster-name}
            - {name: PATRONI_KUBERNETES_ROLE_LABEL, value: role}
            - {name: PATRONI_KUBERNETES_POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            # A pod may have only an IPv6 address, so listen on all addresses and put the pod's address in brackets.
            - {name: PATRONI_POSTGRESQL_LISTEN, value: "*:5432"}
            - {name: PATRONI_POSTGRESQL_CONNECT_ADDRESS, value: "[$(PATRONI_KUBERNETES_POD_IP)]:5432"}
            - {name: PATRONI_RESTAPI_LISTEN, value: "*:8008"}
            - {name: PATRONI_RESTAPI_CONNECT_ADDRESS, value: "[$(PATRONI_KUBERNETES_POD_IP)]:8008"}
            # Commits wait for one standby, so a failover loses no acknowledged commit, and a dead leader is replaced before its lease ends.
            - {name: PATRONI_SYNCHRONOUS_MODE, value: quorum}
            # Replacing a control plane can take the API servers down for longer than a lease. Failsafe mode keeps the leader running meanwhile.
            - {name: PATRONI_FAILSAFE_MODE, value: "true"}
            # Create the Secret with:
            # kubectl create secret generic demo --from-literal=superuser=… --from-literal=replication=… --from-literal=restapi=…
            - {name: PATRONI_SUPERUSER_PASSWORD, valueFrom: {secretKeyRef: {name: demo, key: superuser}}}
            - {name: PATRONI_REPLICATION_PASSWORD, valueFrom: {secretKeyRef: {name: demo, key: replication}}}
            # REST API requests that change settings, restart a member or switch over need these credentials.
            - {name: PATRONI_RESTAPI_USERNAME, value: howdah}
            - {name: PATRONI_RESTAPI_PASSWORD, valueFrom: {secretKeyRef: {name: demo, key: restapi}}}
          ports:
            - {name: postgresql, containerPort: 5432}
            - {name: rest, containerPort: 8008}
          # Sized for a small database. The memory must cover shared_buffers and all sessions. There is no CPU limit, because a throttled member
          # renews its lease too late.
          resources:
            limits:
              memory: 1Gi
            requests:
              cpu: 250m
              memory: 1Gi
          # Fails when the agent's loop hangs. It passes while PostgreSQL starts, recovers or replicates, and while the cluster is paused.
          livenessProbe:
            httpGet: {path: /liveness, port: rest}
            initialDelaySeconds: 5
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 3
          # Passes on the leader, and on a replica that streams with little lag. The replica Service sends clients only to ready pods.
          readinessProbe:
            httpGet: {path: /readiness, port: rest}
            initialDelaySeconds: 3
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 3
          volumeMounts:
            - {name: data, mountPath: /var/lib/postgresql}
            - {name: shared-memory, mountPath: /dev/shm}
      volumes:
        # Holds sockets and the shared memory of parallel queries, which soon outgrows the default 64 MB. It counts towards the memory limit.
        - name: shared-memory
          emptyDir: {medium: Memory, sizeLimit: 256Mi}
  volumeClaimTemplates:
    - metadata:
        name: data
        labels: {application: howdah, cluster-name: demo}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 5Gi}
