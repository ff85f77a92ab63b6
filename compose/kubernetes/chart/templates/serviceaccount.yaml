{{- $name := include "howdah.name" . -}}
{{- if and (include "howdah.serviceAccount" .) (not .Values.serviceAccountName) -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  labels: {application: howdah, cluster-name: {{ $name }}}
  {{- with .Values.serviceAccountAnnotations }}
  annotations: {{ include "howdah.texts" . }}
  {{- end }}
{{- end }}
