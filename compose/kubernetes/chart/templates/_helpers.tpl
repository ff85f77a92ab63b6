{{/* The store in use. `clusterSecret` implies the embedded one. */}}
{{- define "howdah.store" -}}
{{ if .Values.clusterSecret }}members{{ else }}{{ .Values.store }}{{ end }}
{{- end }}

{{/* Not empty if the members run poolers. */}}
{{- define "howdah.pooler" -}}
{{ if or .Values.pooler .Values.clusterSecret }}yes{{ end }}
{{- end }}

{{/*
Fails if the running cluster was installed with `clusterSecret` and this release is without, or the reverse. The updated pods would have other
passwords and perhaps another store than the rest, and could elect a second leader.
*/}}
{{- define "howdah.keepMode" -}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
{{- $had := false }}
{{- range .spec.template.spec.volumes }}{{ if eq .name "cluster-secret" }}{{ $had = true }}{{ end }}{{ end }}
{{- if eq $had (empty $.Values.clusterSecret) }}
{{- $was := printf "%s was installed %s clusterSecret" $.Release.Name (ternary "with" "without" $had) }}
{{- fail (printf "%s, which cannot change in a running cluster: keep the value, or install another release and import the data" $was) }}
{{- end }}
{{- end }}
{{- end }}
