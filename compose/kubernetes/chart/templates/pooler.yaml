{{- if include "howdah.pooler" . -}}
# Reaches the leader through the pooler of any ready member. Its clients stay connected during a switchover.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-pooler
  labels: {application: howdah, cluster-name: {{ .Release.Name }}}
spec:
  selector: {application: howdah, cluster-name: {{ .Release.Name }}}
  ports:
    - {name: postgresql, port: 6432, targetPort: pooler}
{{- end }}
