# Points to the leader. It has no selector, because the leader writes the Endpoints of this name. The port is unnamed to match those Endpoints.
apiVersion: v1
kind: Service
metadata:
  name: demo
  labels: {application: howdah, cluster-name: demo}
spec:
  ports:
    - {port: 5432}
---
# The next three Services route nowhere. They exist because Kubernetes deletes Endpoints without a Service, at the latest when its controller manager
# starts. Their Endpoints hold the settings, the synchronous set (which protects acknowledged commits) and the failover request.
apiVersion: v1
kind: Service
metadata:
  name: demo-config
  labels: {application: howdah, cluster-name: demo}
spec:
  clusterIP: None
---
apiVersion: v1
kind: Service
metadata:
  name: demo-sync
  labels: {application: howdah, cluster-name: demo}
spec:
  clusterIP: None
---
apiVersion: v1
kind: Service
metadata:
  name: demo-failover
  labels: {application: howdah, cluster-name: demo}
spec:
  clusterIP: None
