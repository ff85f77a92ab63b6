{{/* The store in use. `clusterSecret` implies the embedded one. */}}
{{- define "howdah.store" -}}
{{ if .Values.clusterSecret }}members{{ else }}{{ .Values.store }}{{ end }}
{{- end }}

{{/* Not empty if the members run poolers. */}}
{{- define "howdah.pooler" -}}
{{ if or .Values.pooler .Values.clusterSecret }}yes{{ end }}
{{- end }}

{{/* The name of the cluster and of its objects. */}}
{{- define "howdah.name" -}}
{{ .Values.resourceName | default .Release.Name }}
{{- end }}

{{/* The pods' service account. It is empty if they need none. */}}
{{- define "howdah.serviceAccount" -}}
{{- if and .Values.serviceAccountName .Values.serviceAccountAnnotations }}
{{- fail "serviceAccountName names an account of your own: annotate that one, and remove serviceAccountAnnotations" }}
{{- else if .Values.serviceAccountName }}{{ .Values.serviceAccountName }}
{{- else if or .Values.serviceAccountAnnotations (eq (include "howdah.store" .) "kubernetes") }}{{ include "howdah.name" . }}
{{- end }}
{{- end }}

{{/* A map whose values are all text, as labels and annotations must be. */}}
{{- define "howdah.texts" -}}
{{- $texts := dict }}
{{- range $key, $value := . }}{{ $_ := set $texts $key (kindIs "string" $value | ternary $value (toRawJson $value)) }}{{ end }}
{{- toRawJson $texts }}
{{- end }}

{{/* Further entries for a map of labels. */}}
{{- define "howdah.moreLabels" -}}
{{- range $label, $value := include "howdah.texts" . | fromJson }}
{{- if has $label (list "application" "cluster-name" "role") }}{{ fail (printf "the label %s is the chart's own: choose another" $label) }}{{ end }}
{{- printf ", %q: %q" $label $value }}
{{- end }}
{{- end }}

{{/* The end of the metadata and the start of the spec of a Service for clients. */}}
{{- define "howdah.clientService" }}
  {{- with .Values.serviceAnnotations }}
  annotations: {{ include "howdah.texts" . }}
  {{- end }}
spec:
  {{- with .Values.serviceType }}
  type: {{ . }}
  {{- end }}
{{- end }}

{{/* `storage.size` in megabytes. It is empty for a unit that small volumes are not given in. */}}
{{- define "howdah.volumeMegabytes" -}}
{{- $size := toString .Values.storage.size }}
{{- $number := regexFind "^[0-9.]+" $size }}
{{- with get (dict "M" 0.95 "Mi" 1 "G" 953 "Gi" 1024) (trimPrefix $number $size) }}{{ mulf $number . | int }}{{ end }}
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

{{/* A chart cannot read its own values.yaml, so this repeats its keys. Released charts took misspellings of those after the bar. */}}
{{- define "howdah.knownValues" -}}
replicas image imagePullPolicy imagePullSecrets clusterSecret secret storage storage.size storage.class resources sharedMemory nodeSelector tolerations extraVolumes extraVolumeMounts store pooler https backups backups.repository backups.claim monitor monitorTLS variables variablesFrom | resourceName assignedUser affinity topologySpreadConstraints priorityClassName podLabels podAnnotations serviceAccountName serviceAccountAnnotations serviceType serviceAnnotations monitorLabels roles databases
{{- end }}

{{/*
Fails on an unknown value that differs from a known one in case or by one letter, or abbreviates one in `storage` or `backups`. A release that runs
with such a value can still be upgraded, and gets a warning.
*/}}
{{- define "howdah.checkSpelling" -}}
{{- range $given := include "howdah.unknownValues" . | splitList "\n" | compact }}
{{- range $known := include "howdah.knownValues" $ | splitList " | " | first | splitList " " }}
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
