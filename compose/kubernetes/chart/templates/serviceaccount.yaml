{{- if eq (include "howdah.store" .) "kubernetes" -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ .Release.Name }}
  labels: {application: howdah, cluster-name: {{ .Release.Name }}}
{{- end }}
