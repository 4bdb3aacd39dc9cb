{{- if .Values.prometheus.enabled }}
{{- $name := include "coord.name" . }}
{{- $secret := .Values.prometheus.tokenSecret | default .Values.tokenSecret }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  labels: {{- include "coord.labels" . | nindent 4 }}
    {{- with .Values.prometheus.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  selector:
    matchLabels: {{- include "coord.selector" . | nindent 6 }}
      app.kubernetes.io/component: nodes
  endpoints:
    {{- range $path, $job := dict "/metrics" "coord" "/metrics/topics" "coord-topics" }}
    - port: http
      path: {{ $path }}
      interval: {{ $.Values.prometheus.interval }}
      {{- if include "coord.tls" $ }}
      scheme: https
      tlsConfig:
        ca: { secret: { name: {{ include "coord.certificate" $ | default $secret }}, key: ca.crt } }
        serverName: {{ $name }}.{{ $.Release.Namespace }}.svc
      {{- end }}
      {{- if $secret }}
      authorization: { credentials: { name: {{ $secret }}, key: token } }
      {{- end }}
      # The alert rules need a job for each cluster, whose name begins with coord.
      relabelings:
        - { targetLabel: job, replacement: {{ $job }}-{{ $.Release.Namespace }}-{{ $name }} }
    {{- end }}
{{- if .Values.console.enabled }}
{{- $console := include "coord.consoleName" . }}
{{- $certificate := include "coord.certificate" . }}
---
# The alerts about tasks need the metrics of the console.
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $console }}
  labels: {{- include "coord.labels" . | nindent 4 }}
    {{- with .Values.prometheus.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  selector:
    matchLabels: {{- include "coord.selector" . | nindent 6 }}
      app.kubernetes.io/component: console
  endpoints:
    - port: console
      path: /metrics
      interval: {{ .Values.prometheus.interval }}
      {{- if include "coord.tls" . }}
      scheme: https
      tlsConfig:
        ca: { secret: { name: {{ $certificate | default $secret }}, key: ca.crt } }
        {{- /* With your own authority, the console has the certificate of the nodes, which need not name it. */}}
        serverName: {{ if $certificate }}{{ $name }}{{ else }}{{ $console }}{{ end }}.{{ .Release.Namespace }}.svc
      {{- end }}
      {{- if $secret }}
      authorization: { credentials: { name: {{ $secret }}, key: token } }
      {{- end }}
      relabelings:
        - { targetLabel: job, replacement: coord-tasks-{{ .Release.Namespace }}-{{ $name }} }
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  labels: {{- include "coord.labels" . | nindent 4 }}
    {{- with .Values.prometheus.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  groups:
    {{- (.Files.Get "alerts.yml" | fromYaml).groups | toYaml | nindent 4 }}
    # A pod that is deleted or has no machine is no target, so the rules above do not notice it.
    {{- $job := printf "coord-%s-%s" .Release.Namespace $name }}
    - name: coord-release
      rules:
        - alert: CoordAllNodesDown
          expr: absent(up{job="{{ $job }}"} == 1)
          for: 1m
          labels: { severity: critical, namespace: {{ .Release.Namespace | quote }}, job: {{ $job }} }
          annotations:
            summary: >-
              No node of {{ $job }} answers Prometheus, so probably nobody can get a lock: check the pods.
              If they are ready, check the token and the authority that Prometheus has
{{- end }}
