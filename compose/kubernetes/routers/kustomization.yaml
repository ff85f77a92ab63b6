# The cluster with a router in each member, and the Service demo-router in front of them.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../configmaps
  - service.yaml
patches:
  - path: statefulset.yaml
  - target: {kind: NetworkPolicy}
    patch: |
      - {op: add, path: /spec/ingress/0/ports/-, value: {protocol: TCP, port: 5000}}
