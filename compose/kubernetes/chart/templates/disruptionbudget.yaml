{{- $name := include "howdah.name" . -}}
# Node drains evict one member at a time. An evicted leader switches over before it stops.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {application: howdah, cluster-name: {{ $name }}}
spec:
  maxUnavailable: 1
  {{- if eq (include "howdah.store" .) "members" }}
  # A member that is not ready may still be a voter of the store, so it goes only while all others are ready.
  unhealthyPodEvictionPolicy: IfHealthyBudget
  {{- else }}
  # A member that is not ready serves no clients, so it must not block a drain.
  unhealthyPodEvictionPolicy: AlwaysAllow
  {{- end }}
  selector:
    matchLabels: {application: howdah, cluster-name: {{ $name }}}
