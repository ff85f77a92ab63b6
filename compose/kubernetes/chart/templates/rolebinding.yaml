{{- $name := include "howdah.name" . -}}
{{- if eq (include "howdah.store" .) "kubernetes" -}}
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  labels: {application: howdah, cluster-name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ include "howdah.serviceAccount" . }}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
{{- end }}
