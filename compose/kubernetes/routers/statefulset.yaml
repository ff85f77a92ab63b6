apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: demo
spec:
  template:
    spec:
      containers:
        - name: howdah
          env:
            - {name: PATRONI_ROUTER_LISTEN, value: "*:5000"}
