# Reaches the leader through the router of any ready member, so a failover does not wait for Kubernetes to update this Service.
apiVersion: v1
kind: Service
metadata:
  name: demo-router
  labels: {application: howdah, cluster-name: demo}
spec:
  selector: {application: howdah, cluster-name: demo}
  ports:
    - {name: postgresql, port: 5000}
