# Points to the leader, by the role label that the leader sets on its pod.
apiVersion: v1
kind: Service
metadata:
  name: demo
  labels: {application: howdah, cluster-name: demo}
spec:
  # The label alone identifies the leader, and a new leader removes it from the old one. Readiness is ignored because the node reports it: if the node
  # hangs or is cut off from the API servers, clients would be refused although the leader is healthy.
  publishNotReadyAddresses: true
  selector: {application: howdah, cluster-name: demo, role: primary}
  ports:
    - {name: postgresql, port: 5432}
