# Gives each member a DNS name, such as demo-0.demo-members.
# Unready pods are included, because members must find each other before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: demo-members
  labels: {application: howdah, cluster-name: demo}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {application: howdah, cluster-name: demo}
  ports:
    - {name: postgresql, port: 5432}
    - {name: rest, port: 8008}
---
# The ready replicas, for read-only clients. The leader's Service is separate, because it differs between ConfigMaps and Endpoints.
apiVersion: v1
kind: Service
metadata:
  name: demo-replica
  labels: {application: howdah, cluster-name: demo}
spec:
  selector: {application: howdah, cluster-name: demo, role: replica}
  ports:
    - {name: postgresql, port: 5432}
