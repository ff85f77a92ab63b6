# The leader, through the router of any ready member. A failover does not have to wait for Kubernetes to change this Service.
apiVersion: v1
kind: Service
metadata:
  name: demo-router
  labels: {application: howdah, cluster-name: demo}
spec:
  selector: {application: howdah, cluster-name: demo}
  ports:
    - {name: postgresql, port: 5000}
