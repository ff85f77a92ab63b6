{{- $name := include "howdah.name" . -}}
# Any client can reach PostgreSQL, which asks for a password. The REST API can change the cluster, so it is limited to the members, the `monitoring`
# namespace (Prometheus), and pods labelled `asks-members-of`, such as routers, load balancers and scripts. The kubelet's probes bypass any policy.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
  labels: {application: howdah, cluster-name: {{ $name }}}
spec:
  podSelector:
    matchLabels: {application: howdah, cluster-name: {{ $name }}}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - {protocol: TCP, port: 5432}
        {{- if ne (include "howdah.store" .) "kubernetes" }}
        - {protocol: TCP, port: 5000}
        - {protocol: TCP, port: 5001}
        {{- end }}
        {{- if include "howdah.pooler" . }}
        - {protocol: TCP, port: 6432}
        {{- end }}
    - ports:
        - {protocol: TCP, port: 8008}
      from:
        - podSelector:
            matchLabels: {application: howdah, cluster-name: {{ $name }}}
        - podSelector:
            matchLabels: {asks-members-of: {{ $name }}}
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: monitoring}
    # A replica that takes a backup reads from the leader on port 8432.
    - ports:
        - {protocol: TCP, port: 8432}
        {{- if eq (include "howdah.store" .) "members" }}
        - {protocol: TCP, port: 2222}
        {{- end }}
      from:
        - podSelector:
            matchLabels: {application: howdah, cluster-name: {{ $name }}}
