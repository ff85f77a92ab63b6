# Keeps the cluster's state in annotations of ConfigMaps. The leader's Service selects its pod by a label. Start with this variant, because a
# namespace administrator can grant all the permissions that it needs.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../base
  - role.yaml
  - service.yaml
