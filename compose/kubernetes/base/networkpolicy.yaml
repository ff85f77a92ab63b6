# Any client can reach PostgreSQL, which asks for a password. The REST API can change the cluster, so it is limited to the members, the `monitoring`
# namespace (Prometheus), and pods labelled `asks-members-of`, such as routers, load balancers and scripts. The kubelet's probes bypass any policy.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: demo
  labels: {application: howdah, cluster-name: demo}
spec:
  podSelector:
    matchLabels: {application: howdah, cluster-name: demo}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - {protocol: TCP, port: 5432}
    - ports:
        - {protocol: TCP, port: 8008}
      from:
        - podSelector:
            matchLabels: {application: howdah, cluster-name: demo}
        - podSelector:
            matchLabels: {asks-members-of: demo}
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: monitoring}
    # A replica that takes a backup reads from the leader on port 8432.
    - ports:
        - {protocol: TCP, port: 8432}
      from:
        - podSelector:
            matchLabels: {application: howdah, cluster-name: demo}
