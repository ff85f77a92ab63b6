{{- $name := include "howdah.name" . -}}
{{- if eq (include "howdah.store" .) "kubernetes" -}}
# Points to the leader, by the role label that the leader sets on its pod.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {application: howdah, cluster-name: {{ $name }}}
{{- include "howdah.clientService" . }}
  # The label alone identifies the leader, and a new leader removes it from the old one. Readiness is ignored because the node reports it: if the node
  # hangs or is cut off from the API servers, clients would be refused although the leader is healthy.
  publishNotReadyAddresses: true
  selector: {application: howdah, cluster-name: {{ $name }}, role: primary}
  ports:
    - {name: postgresql, port: 5432}
{{- else -}}
# Reaches the leader through the router of any ready member.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {application: howdah, cluster-name: {{ $name }}}
{{- include "howdah.clientService" . }}
  selector: {application: howdah, cluster-name: {{ $name }}}
  ports:
    - {name: postgresql, port: 5432, targetPort: to-primary}
{{- end }}
