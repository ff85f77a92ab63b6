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

{{/* The values that the chart does not know, one per line. Parent charts, pipelines and YAML anchors add such values on purpose. */}}
{{- define "howdah.unknownValues" -}}
{{- $known := include "howdah.knownValues" . | splitList " " }}
{{- range $prefix, $values := dict "" .Values "storage." .Values.storage "backups." .Values.backups }}
{{- range $key, $_ := $values }}
{{- if not (or (has (print $prefix $key) $known) (hasPrefix "x-" $key) (has $key (list "global" "enabled"))) }}
{{- print $prefix $key "\n" }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{/* A chart cannot read its own values.yaml, so this repeats its keys. */}}
{{- define "howdah.knownValues" -}}
replicas image imagePullPolicy imagePullSecrets clusterSecret secret storage storage.size storage.class resources sharedMemory nodeSelector tolerations extraVolumes extraVolumeMounts store pooler https backups backups.repository backups.claim monitor monitorTLS variables variablesFrom
{{- end }}

{{/*
Fails on an unknown value that differs from a known one in case or by one letter, or abbreviates one in `storage` or `backups`. A release that runs
with such a value can still be upgraded, and gets a warning.
*/}}
{{- define "howdah.checkSpelling" -}}
{{- range $given := include "howdah.unknownValues" . | splitList "\n" | compact }}
{{- range $known := include "howdah.knownValues" $ | splitList " " }}
{{- $slips := list }}
{{- range $at := until (len $known) }}
{{- $before := substr 0 $at $known }}
{{- $letter := substr $at (int (add1 $at)) $known }}
{{- $after := substr (int (add1 $at)) -1 $known }}
{{- $slips = concat $slips (list (print $before ".?" $after) (print $before "." $letter $after) (print $known ".")) }}
{{- if $after }}{{ $slips = append $slips (print $before (substr 0 1 $after) $letter (substr 1 -1 $after)) }}{{ end }}
{{- end }}
{{- $isShort := and (contains "." $given) (hasPrefix $given $known) }}
{{- if and (not $.Release.IsUpgrade) (or $isShort (regexMatch (printf "(?i)^(%s)$" (join "|" $slips)) $given)) }}
{{- fail (printf "the chart has no value %s: write %s if you mean that, or else remove it" $given $known) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
