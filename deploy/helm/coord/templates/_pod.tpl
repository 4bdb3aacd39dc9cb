{{/* The template of a pod, with a volume or with an engine. */}}
{{- define "coord.pod" -}}
{{- $tls := include "coord.tls" . -}}
{{- $certificate := include "coord.certificate" . -}}
{{- $engine := include "coord.engine" . -}}
metadata:
  labels: {{- include "coord.selector" . | nindent 4 }}
  {{- $annotations := .Values.podAnnotations }}
  {{- if and $engine (not .Values.engine.secret) }}
  {{- /* Restarts the pods when the URL changes.  A longer hash would help others to guess the password. */}}
  {{- $annotations = merge (dict "coord/engine" (.Values.engine.url | sha256sum | trunc 4)) $annotations }}
  {{- end }}
  {{- with $annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  automountServiceAccountToken: false
  enableServiceLinks: false
  {{- with .Values.imagePullSecrets }}
  imagePullSecrets: {{- toYaml . | nindent 4 }}
  {{- end }}
  securityContext:
    runAsNonRoot: true
    runAsUser: 10001
    runAsGroup: 10001
    fsGroup: 10001
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile: { type: RuntimeDefault }
  affinity:
    podAntiAffinity:
      {{- $others := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" (include "coord.selector" . | fromYaml)) }}
      {{- if eq .Values.antiAffinity "required" }}
      requiredDuringSchedulingIgnoredDuringExecution:
        - {{- toYaml $others | nindent 10 }}
      {{- else }}
      preferredDuringSchedulingIgnoredDuringExecution:
        - weight: 100
          podAffinityTerm: {{- toYaml $others | nindent 12 }}
      {{- end }}
  {{- with .Values.topologySpreadConstraints }}
  topologySpreadConstraints:
    {{- range . }}
    - {{- merge (deepCopy .) (ternary dict (pick $others "labelSelector") (hasKey . "labelSelector")) | toYaml | nindent 6 }}
    {{- end }}
  {{- end }}
  {{- with .Values.nodeSelector }}
  nodeSelector: {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- with .Values.tolerations }}
  tolerations: {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- with .Values.priorityClassName }}
  priorityClassName: {{ . }}
  {{- end }}
  containers:
    - name: coord
      image: {{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      {{- if and $engine $certificate }}
      # A certificate has names, so the pod 10.0.0.5 is 10-0-0-5 in the domain of the pods.
      command:
        - sh
        - -c
        - exec coord server --advertise "`echo $POD_IP | tr :. -`.{{ include "coord.podDomain" . }}:7400"
      {{- else }}
      command: [coord, server]
      {{- end }}
      env:
        - name: COORD_NAME
          valueFrom: { fieldRef: { fieldPath: metadata.name } }
        {{- if $engine }}
        - name: POD_IP
          valueFrom: { fieldRef: { fieldPath: status.podIP } }
        - name: COORD_ENGINE_FILE
          value: /etc/coord/engine/url
        {{- else }}
        - name: COORD_DATA_DIR
          value: /var/lib/coord/data
        {{- end }}
        - name: COORD_LISTEN
          value: ":7400"
        - name: COORD_HTTP
          value: ":7480"
        {{- if $engine }}
        - name: COORD_ADVERTISE
          value: $(POD_IP):7400
        {{- else }}
        - name: COORD_ADVERTISE
          value: $(COORD_NAME).{{ include "coord.domain" . }}:7400
        - name: COORD_FOUNDERS
          value: {{ include "coord.names" . }}
        - name: COORD_JOIN
          value: {{ include "coord.addresses" . }}
        # A pod whose volume is lost takes its old place in the cluster.
        - name: COORD_REPLACE
          value: "true"
        {{- end }}
        # For `kubectl exec POD -- coord status`.
        - name: COORD_URL
          value: coord{{ if $tls }}s{{ end }}://{{ if $engine }}{{ include "coord.service" . }}:7400{{ else }}{{ include "coord.addresses" . }}{{ end }}{{ if and $certificate (or .Values.tokenSecret (not .Values.clusterSecret)) }}?ca=/etc/coord/tls/ca.crt{{ end }}
        {{- if .Values.clusterSecret }}
        - name: COORD_SECRET_FILE
          value: /etc/coord/secret/COORD_SECRET
        # Prometheus verifies the name of the service.
        - name: COORD_TLS__HOSTS
          value: {{ list (include "coord.service" .) (index .Values.settings "tls.hosts") | compact | join "," | quote }}
        {{- end }}
        {{- if .Values.tokenSecret }}
        - name: COORD_TOKEN_FILE
          value: /etc/coord/token/token
        {{- end }}
        {{- if .Values.accessSecret }}
        - name: COORD_ACCESS_FILE
          value: /etc/coord/access/access.toml
        {{- end }}
        {{- if $certificate }}
        - name: COORD_TLS__CERT
          value: /etc/coord/tls/tls.crt
        - name: COORD_TLS__KEY
          value: /etc/coord/tls/tls.key
        - name: COORD_TLS__CA
          value: /etc/coord/tls/ca.crt
        {{- end }}
        {{- if .Values.insecure }}
        - name: COORD_INSECURE
          value: "true"
        {{- end }}
        {{- range $key, $value := omit .Values.settings "tls.hosts" }}
        - name: COORD_{{ $key | replace "." "__" | upper }}
          {{- /* Helm reads numbers as floats, and toString would make 1e+06 of a million. */}}
          value: {{ kindIs "string" $value | ternary $value (toJson $value) | quote }}
        {{- end }}
      ports:
        - { name: coord, containerPort: 7400 }
        - { name: http, containerPort: 7480 }
      {{- if $engine }}
      # /livez fails only if the node hangs.  A node whose database is away must go on: a restart would not help it.
      {{- else }}
      # /livez fails only if the node hangs.  A node that has no majority must go on: a restart would not help it.
      {{- end }}
      livenessProbe:
        httpGet: { path: /livez, port: http, scheme: {{ ternary "HTTPS" "HTTP" (eq $tls "true") }} }
        periodSeconds: 10
        timeoutSeconds: 6
        failureThreshold: 6
      {{- if $engine }}
      # A standby is ready, too: it tells clients where the owner is.
      {{- else }}
      # /readyz fails if the node cannot vote, knows no leader, or lags behind.  Clients then use the others, and an update waits.
      {{- end }}
      readinessProbe:
        httpGet: { path: /readyz, port: http, scheme: {{ ternary "HTTPS" "HTTP" (eq $tls "true") }} }
        periodSeconds: 2
        timeoutSeconds: 6
        failureThreshold: 2
      resources: {{- toYaml .Values.resources | nindent 8 }}
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: { drop: [ALL] }
      volumeMounts:
        {{- if $engine }}
        - { name: engine, mountPath: /etc/coord/engine, readOnly: true }
        {{- else }}
        - { name: data, mountPath: /var/lib/coord }
        {{- end }}
        - { name: tmp, mountPath: /tmp }
        {{- if .Values.tokenSecret }}
        - { name: token, mountPath: /etc/coord/token, readOnly: true }
        {{- end }}
        {{- if .Values.accessSecret }}
        - { name: access, mountPath: /etc/coord/access, readOnly: true }
        {{- end }}
        {{- if .Values.clusterSecret }}
        - { name: secret, mountPath: /etc/coord/secret, readOnly: true }
        {{- end }}
        {{- if $certificate }}
        - { name: tls, mountPath: /etc/coord/tls, readOnly: true }
        {{- end }}
  # The node reads changed secrets again, without a restart.
  volumes:
    - name: tmp
      emptyDir: {}
    {{- if $engine }}
    - name: engine
      secret: { secretName: {{ .Values.engine.secret | default (printf "%s-engine" (include "coord.name" .)) }}, defaultMode: 0440 }
    {{- end }}
    {{- with .Values.tokenSecret }}
    - name: token
      secret: { secretName: {{ . }}, defaultMode: 0440 }
    {{- end }}
    {{- with .Values.accessSecret }}
    - name: access
      secret: { secretName: {{ . }}, defaultMode: 0440 }
    {{- end }}
    {{- if .Values.clusterSecret }}
    {{- include "coord.secretVolume" . | nindent 4 }}
    {{- end }}
    {{- with $certificate }}
    - name: tls
      secret: { secretName: {{ . }}, defaultMode: 0440 }
    {{- end }}
{{- end }}
