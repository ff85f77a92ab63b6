{{- $name := include "howdah.name" . -}}
# Gives each member a DNS name, such as {{ $name }}-0.{{ $name }}-members.
# Unready pods are included, because members must find each other before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-members
  labels: {application: howdah, cluster-name: {{ $name }}}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {application: howdah, cluster-name: {{ $name }}}
  ports:
    - {name: postgresql, port: 5432}
    - {name: rest, port: 8008}
---
{{- if eq (include "howdah.store" .) "kubernetes" }}
# The ready replicas, for read-only clients. The leader's Service is separate, because it differs between ConfigMaps and Endpoints.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-replica
  labels: {application: howdah, cluster-name: {{ $name }}}
{{- include "howdah.clientService" . }}
  selector: {application: howdah, cluster-name: {{ $name }}, role: replica}
  ports:
    - {name: postgresql, port: 5432}
{{- else }}
# Reaches the replicas through the router of any ready member, for read-only clients.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-replica
  labels: {application: howdah, cluster-name: {{ $name }}}
{{- include "howdah.clientService" . }}
  selector: {application: howdah, cluster-name: {{ $name }}}
  ports:
    - {name: postgresql, port: 5432, targetPort: to-replica}
  {{- if .Values.clusterSecret }}
  # Only the router that has a client's session knows which replica an encrypted cancel request is for.
  sessionAffinity: ClientIP
  {{- end }}
{{- end }}
