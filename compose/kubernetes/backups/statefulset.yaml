apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: demo
spec:
  template:
    spec:
      containers:
        - name: howdah
          # Each key of the Secret becomes an environment variable.
          envFrom:
            - secretRef: {name: demo-backups}
          env:
            - {name: PATRONI_BACKUP_REPOSITORY, value: "s3://my-bucket/postgres"}
