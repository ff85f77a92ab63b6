# Needed for PATRONI_KUBERNETES_BYPASS_API_SERVICE=true, which makes members connect to each API server directly. The servers' addresses are in an
# EndpointSlice in the namespace `default`, and this Role allows reading only that. Set the members' namespace under `subjects`, then apply this file
# with `kubectl apply -f`.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: howdah-api-servers
  namespace: default
  labels: {application: howdah}
rules:
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    resourceNames: [kubernetes]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: howdah-api-servers
  namespace: default
  labels: {application: howdah}
subjects:
  - {kind: ServiceAccount, name: demo, namespace: default}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: howdah-api-servers}
