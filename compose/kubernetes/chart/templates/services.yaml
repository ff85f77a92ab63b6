# Gives each member a DNS name, such as {{ .Release.Name }}-0.{{ .Release.Name }}-members.
# Unready pods are included, because members must find each other before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-members
  labels: {application: howdah, cluster-name: {{ .Release.Name }}}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {application: howdah, cluster-name: {{ .Release.Name }}}
  ports:
    - {name: postgresql, port: 5432}
    - {name: rest, port: 8008}
---
{{- if eq (include "howdah.store" .) "kubernetes" }}
# The ready replicas, for read-only clients. The leader's Service is separate, because it differs between ConfigMaps and Endpoints.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-replica
  labels: {application: howdah, cluster-name: {{ .Release.Name }}}
spec:
  selector: {application: howdah, cluster-name: {{ .Release.Name }}, role: replica}
  ports:
    - {name: postgresql, port: 5432}
{{- else }}
# Reaches the replicas through the router of any ready member, for read-only clients.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-replica
  labels: {application: howdah, cluster-name: {{ .Release.Name }}}
spec:
  selector: {application: howdah, cluster-name: {{ .Release.Name }}}
  ports:
    - {name: postgresql, port: 5432, targetPort: to-replica}
{{- end }}
