# The objects that the `configmaps` and `endpoints` variants share. Do not apply this alone, because it has no Role.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - serviceaccount.yaml
  - rolebinding.yaml
  - services.yaml
  - networkpolicy.yaml
  - disruptionbudget.yaml
  - statefulset.yaml
