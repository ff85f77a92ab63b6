# Needs the Prometheus Operator, which defines PodMonitor. Without Helm, use `kubectl apply -f monitor.yaml`.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: demo
  labels: {application: howdah, cluster-name: demo}
spec:
  selector:
    matchLabels: {application: howdah, cluster-name: demo}
  podMetricsEndpoints:
    - {port: rest, path: /metrics}
