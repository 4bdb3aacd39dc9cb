{{/* The name of the objects.  It has at most 59 characters. */}}
{{- define "coord.name" -}}
{{- if contains .Chart.Name .Release.Name }}{{ .Release.Name }}{{ else }}{{ .Release.Name }}-{{ .Chart.Name }}{{ end }}
{{- end }}

{{/* Takes a name, a suffix and a length.  If both together are longer, a hash replaces the end of the name. */}}
{{- define "coord.fit" -}}
{{- $name := index . 0 }}{{ $suffix := index . 1 }}{{ $room := int (sub (index . 2) (len $suffix)) }}
{{- if gt (len $name) $room }}{{ $name = printf "%s-%s" (trunc (int (sub $room 7)) $name) (sha256sum $name | trunc 6) }}{{ end }}
{{- $name }}{{ $suffix }}
{{- end }}

{{- define "coord.nodesName" -}}
{{ include "coord.fit" (list (include "coord.name" .) "-nodes" 63) }}
{{- end }}

{{- define "coord.consoleName" -}}
{{ include "coord.fit" (list (include "coord.name" .) "-console" 63) }}
{{- end }}

{{/*
The name of the StatefulSet.  Pods add a number to it, and that is the name of the node.  A label of theirs adds up to 11 characters,
and can have 63.  A StatefulSet that exists keeps its name, because its volumes are named after it.
*/}}
{{- define "coord.setName" -}}
{{- $name := include "coord.name" . }}
{{- $short := include "coord.fit" (list $name "" 52) }}
{{- if and (ne $name $short) (lookup "apps/v1" "StatefulSet" .Release.Namespace $name) }}{{ $name }}{{ else }}{{ $short }}{{ end }}
{{- end }}

{{- define "coord.selector" -}}
app.kubernetes.io/name: {{ .Chart.Name }}
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{/* Of the pods of the console, which must not get the clients of the nodes. */}}
{{- define "coord.consoleSelector" -}}
app.kubernetes.io/name: {{ .Chart.Name }}-console
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- define "coord.labels" -}}
{{ include "coord.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version }}
{{- end }}

{{/* The domain in which each pod has its own name, whatever its address is. */}}
{{- define "coord.domain" -}}
{{ include "coord.nodesName" . }}.{{ .Release.Namespace }}.svc
{{- end }}

{{/* The name by which programs connect. */}}
{{- define "coord.service" -}}
{{ include "coord.name" . }}.{{ .Release.Namespace }}.svc
{{- end }}

{{/* Whether a database has the data, and not volumes. */}}
{{- define "coord.engine" -}}
{{- with .Values.engine }}{{ if or .secret .url }}true{{ end }}{{ end }}
{{- end }}

{{/* The domain in which pods have names.  With an engine, these are made of their addresses. */}}
{{- define "coord.podDomain" -}}
{{ if include "coord.engine" . }}{{ .Values.engine.podDomain | default (include "coord.domain" .) }}{{ else }}{{ include "coord.domain" . }}{{ end }}
{{- end }}

{{- define "coord.replicas" -}}
{{ .Values.replicas | default (ternary 2 3 (eq (include "coord.engine" .) "true")) }}
{{- end }}

{{/* The secret with a certificate from your own authority; empty if there is none. */}}
{{- define "coord.certificate" -}}
{{ if or .Values.tls.secret .Values.tls.issuer }}{{ .Values.tls.secret | default (printf "%s-tls" (include "coord.name" .)) }}{{ end }}
{{- end }}

{{- define "coord.tls" -}}
{{ if or .Values.clusterSecret (include "coord.certificate" .) }}true{{ end }}
{{- end }}

{{/* Of the cluster's secret, a pod gets only this key.  It is a file, so it can change while the pod runs. */}}
{{- define "coord.secretVolume" -}}
- name: secret
  secret: { secretName: {{ .Values.clusterSecret }}, defaultMode: 0440, items: [{ key: COORD_SECRET, path: COORD_SECRET }] }
{{- end }}

{{- define "coord.names" -}}
{{- $name := include "coord.setName" . }}
{{- range $number := until (int (include "coord.replicas" .)) }}{{ if $number }},{{ end }}{{ $name }}-{{ $number }}{{ end }}
{{- end }}

{{- define "coord.addresses" -}}
{{- $domain := include "coord.domain" . }}
{{- range $index, $name := splitList "," (include "coord.names" .) }}{{ if $index }},{{ end }}{{ $name }}.{{ $domain }}:7400{{ end }}
{{- end }}
