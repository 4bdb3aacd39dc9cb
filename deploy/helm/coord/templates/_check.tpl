{{/* Refuses values that contradict each other. */}}
{{- define "coord.check" -}}
{{- $own := and (include "coord.certificate" .) .Values.tokenSecret }}
{{- if not (or .Values.clusterSecret .Values.insecure $own) }}
{{- fail "set clusterSecret: see deploy/README.md.  With your own authority, set tokenSecret, and tls.secret or tls.issuer; or, in a network that you trust, set insecure=true" }}
{{- end }}
{{- if and .Values.prometheus.enabled .Values.clusterSecret (not $own) (not .Values.prometheus.tokenSecret) }}
{{- fail "set prometheus.tokenSecret: Prometheus cannot use clusterSecret, so it needs a secret with token and ca.crt" }}
{{- end }}
{{- range $key := list "secret" "secret_file" }}
{{- if hasKey $.Values.settings $key }}
{{- fail (printf "set clusterSecret, not settings.%s: others can read the settings of a pod" $key) }}
{{- end }}
{{- end }}
{{- range $key := list "engine" "engine_file" }}
{{- if hasKey $.Values.settings $key }}
{{- fail (printf "set engine.secret, not settings.%s: others can read the settings of a pod, and the URL may have a password" $key) }}
{{- end }}
{{- end }}
{{- if include "coord.engine" . }}
{{- if and .Values.engine.secret .Values.engine.url }}
{{- fail "engine.secret and engine.url exclude each other: both are for the URL of the database" }}
{{- end }}
{{- if or .Values.storage.size .Values.storage.className }}
{{- fail "engine and storage exclude each other: with an engine, the nodes have no volumes" }}
{{- end }}
{{- if eq (.Values.updateStrategy | default "") "OnDelete" }}
{{- fail "engine and updateStrategy=OnDelete exclude each other: with an engine, a new pod is ready before an old one ends" }}
{{- end }}
{{- range $key, $_ := .Values.settings }}
{{- if or (has $key (list "data_dir" "init" "founders" "join" "replace" "peer_listen" "peer_advertise")) (hasPrefix "storage." $key) }}
{{- fail (printf "engine and settings.%s exclude each other: the cluster is in the database, so nodes have no disk and need not find each other" $key) }}
{{- end }}
{{- end }}
{{- else if gt (int (include "coord.replicas" .)) 5 }}
{{- fail "replicas is at most 5 for nodes with volumes: more nodes need an engine" }}
{{- else if dig "podDomain" "" (.Values.engine | default dict) }}
{{- fail "engine.secret is missing: name the secret that has the URL of the database" }}
{{- end }}
{{- end }}

{{/*
Refuses an upgrade that would take the majority away.  The controller replaces pods from the highest number down, and waits for each.
But it does not wait for pods with lower numbers, and it ignores the disruption budget.  A cluster that has no majority has none to
lose, and the upgrade may repair it.  Without an API server, as in `helm template`, lookup finds nothing.
*/}}
{{- define "coord.checkUpgrade" -}}
{{- $name := include "coord.setName" . }}
{{- with and .Release.IsUpgrade (lookup "apps/v1" "StatefulSet" .Release.Namespace $name) }}
{{- $count := int (min .spec.replicas (include "coord.replicas" $)) }}
{{- $ready := 0 }}{{ $down := list }}{{ $skipped := list }}
{{- range $number := until $count }}
{{- $podName := printf "%s-%d" $name $number }}
{{- $pod := lookup "v1" "Pod" $.Release.Namespace $podName }}
{{- $isReady := false }}
{{- range dig "status" "conditions" list $pod }}{{ if and (eq .type "Ready") (eq .status "True") }}{{ $isReady = true }}{{ end }}{{ end }}
{{- if and $isReady (not $pod.metadata.deletionTimestamp) }}
{{- $ready = add1 $ready }}{{ $skipped = $down }}
{{- else }}
{{- $down = append $down $podName }}
{{- end }}
{{- end }}
{{- $majority := add1 (div $count 2) }}
{{- if and $skipped (ge $ready $majority) (le (sub $count (len $skipped)) $majority) }}
{{- fail (printf "this upgrade would stop the cluster, because Kubernetes would restart a pod while others are not ready: %s. Repair these first; or set updateStrategy=OnDelete, and delete them before the other pods" (join ", " $skipped)) }}
{{- end }}
{{- end }}
{{- end }}
