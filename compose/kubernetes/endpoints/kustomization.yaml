# Keeps the cluster's state in annotations of Endpoints. The write that takes the leader key also points the leader's Service at the new leader. Since
# Kubernetes 1.22, only a cluster administrator can grant write access to Endpoints.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../base
  - role.yaml
  - service.yaml
patches:
  - path: statefulset.yaml
