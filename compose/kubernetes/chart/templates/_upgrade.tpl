{{/* Checks of an upgrade against the running StatefulSet. Tools that only render the chart, such as Argo CD, find none. */}}

{{/* The number of members that run, or that ran before the cluster was scaled to zero. */}}
{{- define "howdah.runningSize" -}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (include "howdah.name" .) }}
{{- .spec.replicas | default (dig "annotations" "howdah/replicas" "" .metadata) }}
{{- end }}
{{- end }}

{{- define "howdah.checkUpgrade" -}}
{{- $name := include "howdah.name" . }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $has := dict }}
{{- range .spec.template.spec.containers }}{{ range .env }}{{ $_ := set $has .name true }}{{ end }}{{ end }}
{{- range .spec.template.spec.volumes }}{{ $_ := set $has .name true }}{{ end }}

{{- /* The updated pods would have other passwords or another store than the rest, and the Services would no longer lead to the primary. */}}
{{- $had := hasKey $has "cluster-secret" }}
{{- if eq $had (empty $.Values.clusterSecret) }}
{{- $was := printf "%s was installed %s clusterSecret" $name (ternary "with" "without" $had) }}
{{- fail (printf "%s, which cannot change in a running cluster: keep the value, or install another release and import the data" $was) }}
{{- end }}
{{- $store := "other" }}
{{- if or $had $has.PATRONI_RAFT_SELF_ADDR }}{{ $store = "members" }}{{ else if $has.PATRONI_KUBERNETES_LABELS }}{{ $store = "kubernetes" }}{{ end }}
{{- $wanted := include "howdah.store" $ }}
{{- if and (ne $store $wanted) (or .spec.replicas .status.replicas) }}
{{- $remedy := "To change the store, first set replicas=0 and wait until the pods are gone" }}
{{- fail (printf "%s runs with store=%s, and these values have store=%s: pass --reuse-values or your values file. %s" $name $store $wanted $remedy) }}
{{- end }}

{{- /* The embedded store needs a majority of its voters, and only running pods after the third hand their votes back. */}}
{{- $from := int (include "howdah.runningSize" $) }}
{{- $to := int $.Values.replicas }}
{{- if and (eq $store "members") (eq $wanted "members") (gt $to 0) (lt $to $from) }}
{{- $refusal := printf "%s cannot go from %d to %d members in one step, because its store would lose the majority" $name $from $to }}
{{- if lt $to 3 }}
{{- $ctl := printf "kubectl -n %s exec %s-0 -- patronictl" $.Release.Namespace $name }}
{{- $steps := list (printf "%s switchover --force --candidate %s-0    # unless it leads" $ctl $name) }}
{{- range untilStep $to $from 1 }}
{{- $steps = append $steps (printf "%s voters remove %s-%d.%s-members%s:2222" $ctl $name . $name (ternary (printf ".%s.svc" $.Release.Namespace) "" $had)) }}
{{- end }}
{{- $steps = append $steps (printf "kubectl -n %s scale statefulset %s --replicas=%d" $.Release.Namespace $name $to) }}
{{- range untilStep $to $from 1 }}{{ $steps = append $steps (printf "kubectl -n %s delete pvc data-%s-%d" $.Release.Namespace $name .) }}{{ end }}
{{- fail (printf "%s. With all members running, do this, and then upgrade again:\n  %s" $refusal (join "\n  " $steps)) }}
{{- else if not (and .spec.replicas $has.PATRONI_RAFT_PERMANENT_ADDRS) }}
{{- fail (printf "%s. First upgrade with replicas=%d and this chart's image, and wait for the rollout" $refusal $from) }}
{{- end }}
{{- end }}

{{- else }}
{{- /* Under another name, the release would drop its cluster and start an empty one. */}}
{{- range (lookup "apps/v1" "StatefulSet" .Release.Namespace "").items }}
{{- $notes := .metadata.annotations | default dict }}
{{- $chart := get $notes "howdah/chart" | default (eq .metadata.name $.Release.Name | ternary "howdah" "") }}
{{- if and (eq (dig "labels" "application" "" .metadata) "howdah") (eq (get $notes "meta.helm.sh/release-name") $.Release.Name) (eq $chart $.Chart.Name) }}
{{- fail (printf "this release's cluster is named %s, which cannot change: set resourceName=%s" .metadata.name .metadata.name) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
