{{- $name := include "howdah.name" . }}
{{- $store := include "howdah.store" . }}
{{- $secret := .Values.secret | default $name }}
{{- $ip := ternary "PATRONI_KUBERNETES_POD_IP" "POD_IP" (eq $store "kubernetes") }}
{{- $routers := ternary "" "|ROUTER_LISTEN|ROUTER_REPLICA_LISTEN" (eq $store "kubernetes") }}
{{- $pooler := empty .Values.pooler | ternary "" "|POOLER_LISTEN" }}
{{- $scheme := empty .Values.https | ternary "" ", scheme: HTTPS" }}
{{- $domain := printf "%s-members.$(POD_NAMESPACE).svc" $name }}
{{- $variables := dict }}
{{- range $variable, $value := .Values.variables }}{{ if not (kindIs "invalid" $value) }}{{ $_ := set $variables $variable $value }}{{ end }}{{ end }}
{{- $addresses := "(POSTGRESQL|RESTAPI)_(LISTEN|CONNECT_ADDRESS)" }}
{{- $passwords := "SUPERUSER_PASSWORD|REPLICATION_PASSWORD|RESTAPI_USERNAME|RESTAPI_PASSWORD" }}
{{- $state := "KUBERNETES_(NAMESPACE|LABELS|SCOPE_LABEL|ROLE_LABEL|POD_IP)|RAFT_(SELF_ADDR|BIND_ADDR|PARTNER_ADDRS|PERMANENT_ADDRS|PASSWORD)" }}
{{- $mine := printf "^PATRONI_(SCOPE|NAME|BACKUP_REPOSITORY|%s|%s|%s%s%s)$" $addresses $passwords $state $routers $pooler }}
{{- if .Values.clusterSecret }}
{{- $mine = printf "%s|^PATRONI_(MEMBERS|SECRET|SECRET_FILE|POOLER_LISTEN)$" $mine }}
{{- if eq .Values.store "other" }}
{{- fail "store is other, but clusterSecret uses the embedded store: remove one of the two" }}
{{- end }}
{{- if .Values.secret }}
{{- fail "secret and clusterSecret are both set: remove secret, because the passwords are derived from clusterSecret" }}
{{- end }}
{{- end }}
{{- $roles := dict }}
{{- $passwordFiles := dict }}
{{- range $role, $entry := .Values.roles }}
{{- $entry = $entry | default dict | deepCopy }}
{{- with $entry.passwordSecret }}
{{- if or (hasKey $entry "password") (hasKey $entry "password_file") }}
{{- fail (printf "roles: %s has a passwordSecret and another password; remove one of them" $role) }}
{{- end }}
{{- $path := printf "%s/%s" .name .key }}
{{- $_ := set $passwordFiles $path . }}
{{- $_ = set $entry "password_file" (print "/etc/role-passwords/" $path) }}
{{- end }}
{{- $_ := set $roles $role (omit $entry "passwordSecret") }}
{{- end }}
{{- range $variable, $list := dict "PATRONI_ROLES" $roles "PATRONI_DATABASES" .Values.databases }}
{{- if and $list (hasKey $variables $variable) }}
{{- fail (printf "variables: %s is also given as the value %s; remove one of them" $variable (trimPrefix "PATRONI_" $variable | lower)) }}
{{- else if $list }}
{{- /* Kubernetes expands $(NAME) in a variable, and reads $$ as $. */}}
{{- $_ := set $variables $variable (toRawJson $list | replace "$" "$$") }}
{{- end }}
{{- end }}
{{- include "howdah.checkSpelling" . }}
{{- if not (has .Values.store (list "kubernetes" "members" "other")) }}
{{- fail (printf "store is %q; it can be kubernetes, members or other" .Values.store) }}
{{- end }}
{{- include "howdah.checkUpgrade" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {application: howdah, cluster-name: {{ $name }}}
  {{- $stopped := and (eq (toString .Values.replicas) "0") (include "howdah.runningSize" .) }}
  {{- if or $stopped .Values.resourceName }}
  # The next `helm upgrade` checks its values against these.
  annotations: {howdah/chart: {{ .Chart.Name | quote }}{{ with $stopped }}, howdah/replicas: {{ quote . }}{{ end }}}
  {{- end }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ $name }}-members
  # Pods must not start in order: after a power failure, the only member that may become leader could be the last one.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {application: howdah, cluster-name: {{ $name }}}
  template:
    metadata:
      labels: {application: howdah, cluster-name: {{ $name }}{{ include "howdah.moreLabels" .Values.podLabels }}}
      {{- with .Values.podAnnotations }}
      annotations: {{ include "howdah.texts" . }}
      {{- end }}
    spec:
      {{- with include "howdah.serviceAccount" . }}
      serviceAccountName: {{ . }}
      {{- end }}
      {{- if ne $store "kubernetes" }}
      automountServiceAccountToken: false
      {{- end }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ quote . }}
      {{- end }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- range . }}
        - {name: {{ . }}}
        {{- end }}
      {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector:
        {{- range $label, $value := . }}
        {{ $label | quote }}: {{ $value | quote }}
        {{- end }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      # A leader switches over before it stops, and the shutdown checkpoint can take long after many writes.
      terminationGracePeriodSeconds: 300
      {{- if .Values.topologySpreadConstraints }}
      topologySpreadConstraints:
        {{- range .Values.topologySpreadConstraints }}
        - {{ merge (deepCopy .) (ternary dict (dict "labelSelector" (dict "matchLabels" (dict "application" "howdah" "cluster-name" $name))) (hasKey . "labelSelector")) | toJson }}
        {{- end }}
      {{- else }}
      # Spread the members across zones first, if the nodes have zone labels, and then across nodes.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {application: howdah, cluster-name: {{ $name }}}
      {{- end }}
      affinity:
        {{- with .Values.affinity }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        {{- if not (hasKey (.Values.affinity | default dict) "podAntiAffinity") }}
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 1
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {application: howdah, cluster-name: {{ $name }}}
        {{- end }}
      securityContext:
        runAsNonRoot: true
        {{- if not .Values.assignedUser }}
        runAsUser: 999
        runAsGroup: 999
        fsGroup: 999
        {{- end }}
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: howdah
          image: {{ .Values.image }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          {{- with .Values.variablesFrom }}
          envFrom:
            {{- range . }}
            - secretRef: {name: {{ . }}}
            {{- end }}
          {{- end }}
          env:
            - {name: PATRONI_SCOPE, value: {{ $name }}}
            # A member must have its pod's name, because the Kubernetes store keeps the member document in an annotation of that pod.
            - {name: PATRONI_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            {{- if or .Values.clusterSecret .Values.https }}
            # A copy of these objects in another namespace must not name the original's pods.
            - {name: POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            {{- end }}
            {{- if .Values.clusterSecret }}
            # The members' addresses, passwords and certificates follow from these two.
            - name: PATRONI_MEMBERS
              value: "{{ range $i := until (int .Values.replicas) }}{{ if $i }},{{ end }}{{ $name }}-{{ $i }}.{{ $domain }}{{ end }}"
            - {name: PATRONI_SECRET_FILE, value: /etc/cluster-secret/secret}
            {{- with and (not (hasKey $variables "PATRONI_BOOTSTRAP_VOLUME_SIZE")) (include "howdah.volumeMegabytes" .) }}
            - {name: PATRONI_BOOTSTRAP_VOLUME_SIZE, value: {{ . }}MB}
            {{- end }}
            {{- if not (hasKey $variables "PATRONI_TLS_NAMES") }}
            {{- $names := list }}
            {{- range list $name (print $name "-replica") (print $name "-pooler") }}
            {{- $long := print . ".$(POD_NAMESPACE)" }}
            {{- $names = concat $names (list . $long (print $long ".svc") (print $long ".svc.cluster.local")) }}
            {{- end }}
            # Clients that connect through a Service can verify its name.
            - {name: PATRONI_TLS_NAMES, value: {{ join "," $names | quote }}}
            {{- end }}
            # A pod may have only an IPv6 address, which the members' names do not show.
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: PATRONI_RAFT_BIND_ADDR, value: "[$(POD_IP)]:2222"}
            - {name: PATRONI_POSTGRESQL_LISTEN, value: "*:5432"}
            - {name: PATRONI_RESTAPI_LISTEN, value: "*:8008"}
            - {name: PATRONI_ROUTER_LISTEN, value: "*:5000"}
            - {name: PATRONI_ROUTER_REPLICA_LISTEN, value: "*:5001"}
            - {name: PATRONI_POOLER_LISTEN, value: "*:6432"}
            {{- else }}
            {{- if eq $store "kubernetes" }}
            - {name: PATRONI_KUBERNETES_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            # These labels and the scope label select the cluster's objects, so the pod template must carry all of them.
            - {name: PATRONI_KUBERNETES_LABELS, value: "{application: howdah}"}
            - {name: PATRONI_KUBERNETES_SCOPE_LABEL, value: cluster-name}
            - {name: PATRONI_KUBERNETES_ROLE_LABEL, value: role}
            {{- end }}
            - {name: {{ $ip }}, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            # A pod may have only an IPv6 address, so listen on all addresses and put the pod's address in brackets.
            - {name: PATRONI_POSTGRESQL_LISTEN, value: "*:5432"}
            - {name: PATRONI_POSTGRESQL_CONNECT_ADDRESS, value: "[$({{ $ip }})]:5432"}
            - {name: PATRONI_RESTAPI_LISTEN, value: "*:8008"}
            {{- if .Values.https }}
            # A certificate can name a pod, but not its address, which changes.
            - {name: PATRONI_RESTAPI_CONNECT_ADDRESS, value: "$(PATRONI_NAME).{{ $domain }}:8008"}
            {{- else }}
            - {name: PATRONI_RESTAPI_CONNECT_ADDRESS, value: "[$({{ $ip }})]:8008"}
            {{- end }}
            {{- if not (hasKey $variables "PATRONI_SYNCHRONOUS_MODE") }}
            # Commits wait for one standby, so a failover loses no acknowledged commit, and a dead leader is replaced before its lease ends.
            - {name: PATRONI_SYNCHRONOUS_MODE, value: quorum}
            {{- end }}
            {{- if not (hasKey $variables "PATRONI_FAILSAFE_MODE") }}
            # Replacing a control plane can take the API servers down for longer than a lease. Failsafe mode keeps the leader running meanwhile.
            - {name: PATRONI_FAILSAFE_MODE, value: "true"}
            {{- end }}
            # Create the Secret with:
            # kubectl create secret generic {{ $secret }} --from-literal=superuser=… --from-literal=replication=… --from-literal=restapi=…
            - {name: PATRONI_SUPERUSER_PASSWORD, valueFrom: {secretKeyRef: {name: {{ $secret }}, key: superuser}}}
            - {name: PATRONI_REPLICATION_PASSWORD, valueFrom: {secretKeyRef: {name: {{ $secret }}, key: replication}}}
            # REST API requests that change settings, restart a member or switch over need these credentials.
            - {name: PATRONI_RESTAPI_USERNAME, value: howdah}
            - {name: PATRONI_RESTAPI_PASSWORD, valueFrom: {secretKeyRef: {name: {{ $secret }}, key: restapi}}}
            {{- if eq $store "members" }}
            # The members run the embedded store. They use DNS names, because a pod's address can change.
            - {name: PATRONI_RAFT_SELF_ADDR, value: "$(PATRONI_NAME).{{ $name }}-members:2222"}
            - {name: PATRONI_RAFT_BIND_ADDR, value: "[$({{ $ip }})]:2222"}
            - name: PATRONI_RAFT_PARTNER_ADDRS
              value: "{{ range $i := until (int .Values.replicas) }}{{ if $i }},{{ end }}{{ $name }}-{{ $i }}.{{ $name }}-members:2222{{ end }}"
            - {name: PATRONI_RAFT_PASSWORD, valueFrom: {secretKeyRef: {name: {{ $secret }}, key: replication}}}
            {{- end }}
            {{- if ne $store "kubernetes" }}
            # Only the Kubernetes store labels the leader's pod. With any other store, the Services point to the members' routers.
            - {name: PATRONI_ROUTER_LISTEN, value: "*:5000"}
            - {name: PATRONI_ROUTER_REPLICA_LISTEN, value: "*:5001"}
            {{- end }}
            {{- if .Values.pooler }}
            - {name: PATRONI_POOLER_LISTEN, value: "*:6432"}
            {{- end }}
            {{- end }}
            {{- with .Values.backups.repository }}
            - {name: PATRONI_BACKUP_REPOSITORY, value: {{ . | quote }}}
            {{- end }}
            {{- if and (eq $store "members") (gt (int .Values.replicas) 3) }}
            # The other pods hand their votes back when they stop, so the cluster can shrink to these in one step.
            - name: PATRONI_RAFT_PERMANENT_ADDRS
              {{- $suffix := empty .Values.clusterSecret | ternary (print $name "-members") $domain }}
              value: "{{ range $i := until 3 }}{{ if $i }},{{ end }}{{ $name }}-{{ $i }}.{{ $suffix }}:2222{{ end }}"
            {{- end }}
            {{- range $variable, $value := $variables }}
            {{- if regexMatch $mine $variable }}
            {{- fail (printf "variables: %s is the chart's own; there are values for what can be chosen" $variable) }}
            {{- end }}
            {{- if not (kindIs "string" $value) }}
            - {name: {{ $variable }}, value: {{ $value | toRawJson | quote }}}
            {{- else }}
            - {name: {{ $variable }}, value: {{ $value | quote }}}
            {{- end }}
            {{- end }}
          ports:
            - {name: postgresql, containerPort: 5432}
            - {name: rest, containerPort: 8008}
            {{- if ne $store "kubernetes" }}
            - {name: to-primary, containerPort: 5000}
            - {name: to-replica, containerPort: 5001}
            {{- end }}
            {{- if include "howdah.pooler" . }}
            - {name: pooler, containerPort: 6432}
            {{- end }}
          # Sized for a small database. The memory must cover shared_buffers and all sessions. There is no CPU limit, because a throttled member
          # renews its lease too late.
          resources: {{- toYaml .Values.resources | nindent 12 }}
          # Fails when the agent's loop hangs. It passes while PostgreSQL starts, recovers or replicates, and while the cluster is paused.
          livenessProbe:
            httpGet: {path: /liveness, port: rest{{ $scheme }}}
            initialDelaySeconds: 5
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 3
          {{- if ne $store "kubernetes" }}
          # Passes while this pod's router leads to the primary. The routers decide which replica serves reads.
          readinessProbe:
            httpGet: {path: "/readiness?for=routing", port: rest{{ $scheme }}}
            periodSeconds: 3
            timeoutSeconds: 5
            failureThreshold: 3
          {{- else }}
          # Passes on the leader, and on a replica that streams with little lag. The replica Service sends clients only to ready pods.
          readinessProbe:
            httpGet: {path: /readiness, port: rest{{ $scheme }}}
            initialDelaySeconds: 3
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 3
          {{- end }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/postgresql}
            - {name: shared-memory, mountPath: /dev/shm}
            {{- if .Values.backups.claim }}
            - {name: backups, mountPath: /backups}
            {{- end }}
            {{- if .Values.clusterSecret }}
            - {name: cluster-secret, mountPath: /etc/cluster-secret, readOnly: true}
            {{- end }}
            {{- if $passwordFiles }}
            - {name: role-passwords, mountPath: /etc/role-passwords, readOnly: true}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        # Holds sockets and the shared memory of parallel queries, which soon outgrows the default 64 MB. It counts towards the memory limit.
        - name: shared-memory
          emptyDir: {medium: Memory, sizeLimit: {{ .Values.sharedMemory | default "256Mi" }}}
        {{- with .Values.backups.claim }}
        # All members share this volume, so they see the same backups.
        - name: backups
          persistentVolumeClaim: {claimName: {{ . }}}
        {{- end }}
        {{- with .Values.clusterSecret }}
        # The file belongs to root and the pod's fsGroup. Mode 288 is 0440.
        - name: cluster-secret
          secret: {secretName: {{ . | quote }}, defaultMode: 288, items: [{key: secret, path: secret}]}
        {{- end }}
        {{- if $passwordFiles }}
        # The Secrets are optional, so that a missing one costs a member with data only that role's entry, and not its start.
        - name: role-passwords
          projected:
            defaultMode: 288
            sources:
              {{- range $path, $source := $passwordFiles }}
              - secret: {name: {{ $source.name | quote }}, optional: true, items: [{key: {{ $source.key | quote }}, path: {{ $path | quote }}}]}
              {{- end }}
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
        labels: {application: howdah, cluster-name: {{ $name }}}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.class }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.storage.size }}}
