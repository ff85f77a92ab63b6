# The cluster with backups to a bucket. Create the Secret with the bucket's keys first:
# kubectl create secret generic demo-backups --from-literal=PATRONI_BACKUP_S3_ACCESS_KEY=… --from-literal=PATRONI_BACKUP_S3_SECRET_KEY=…
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../configmaps
patches:
  - path: statefulset.yaml
