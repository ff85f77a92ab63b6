# Node drains evict one member at a time. An evicted leader switches over before it stops.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: demo
  labels: {application: howdah, cluster-name: demo}
spec:
  maxUnavailable: 1
  # A member that is not ready serves no clients, so it must not block a drain.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {application: howdah, cluster-name: demo}
