{{- $name := include "howdah.name" . -}}
{{- if include "howdah.pooler" . -}}
# Reaches the leader through the pooler of any ready member. In transaction mode, its clients stay connected during a switchover.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-pooler
  labels: {application: howdah, cluster-name: {{ $name }}}
{{- include "howdah.clientService" . }}
  selector: {application: howdah, cluster-name: {{ $name }}}
  ports:
    - {name: postgresql, port: 6432, targetPort: pooler}
  {{- if not .Values.clusterSecret }}
  # Without the list of members, a pooler cannot pass a cancel request on to the one that has the session.
  sessionAffinity: ClientIP
  {{- end }}
{{- end }}
