{{- $name := include "howdah.name" . -}}
{{- if eq (include "howdah.store" .) "kubernetes" -}}
# Only the permissions that a member needs.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  labels: {application: howdah, cluster-name: {{ $name }}}
rules:
  # These objects hold the leader key, settings, failover request and synchronous set. Only `patronictl remove` needs deletecollection.
  - apiGroups: [""]
    resources: [configmaps]
    verbs: [create, get, list, watch, patch, deletecollection]
  # Each member writes its document to an annotation of its pod, and its role to a label.
  - apiGroups: [""]
    resources: [pods]
    verbs: [get, list, watch, patch]
{{- end }}
