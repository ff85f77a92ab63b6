{{- $name := include "howdah.name" . -}}
{{- if .Values.monitor -}}
# Needs the Prometheus Operator, which defines PodMonitor. Without Helm, use `kubectl apply -f monitor.yaml`.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}
  labels: {application: howdah, cluster-name: {{ $name }}{{ include "howdah.moreLabels" .Values.monitorLabels }}}
spec:
  selector:
    matchLabels: {application: howdah, cluster-name: {{ $name }}}
  podMetricsEndpoints:
    {{- if .Values.https }}
    - {port: rest, path: /metrics, scheme: https, tlsConfig: {{ .Values.monitorTLS | default dict | toJson }}}
    {{- else }}
    - {port: rest, path: /metrics}
    {{- end }}
{{- end }}
