{{- if .Values.console.enabled }}
{{- $name := include "coord.consoleName" . }}
{{- $tls := include "coord.tls" . }}
{{- $certificate := include "coord.certificate" . }}
{{- /* It needs the cluster's secret only to make a certificate. */}}
{{- $needsSecret := and .Values.clusterSecret (not $certificate) }}
# The website for operators.  It keeps no data, and uses the cluster with the token of each visitor.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: {{- include "coord.labels" . | nindent 4 }}
    app.kubernetes.io/component: console
spec:
  replicas: {{ .Values.console.replicas }}
  selector:
    matchLabels: {{- include "coord.consoleSelector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "coord.consoleSelector" . | nindent 8 }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: { type: RuntimeDefault }
      {{- with .Values.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: console
          image: {{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command:
            - coord
            - console
            - --listen=:7490
            {{- if $needsSecret }}
            - --tls-host={{ $name }}.{{ .Release.Namespace }}.svc
            {{- else if $certificate }}
            - --tls-cert=/etc/coord/tls/tls.crt
            - --tls-key=/etc/coord/tls/tls.key
            {{- end }}
            {{- if .Values.insecure }}
            - --insecure
            {{- end }}
            {{- with .Values.console.rootPath }}
            - --root-path={{ . }}
            {{- end }}
            {{- if .Values.console.secret }}
            - --secret-file=/etc/coord/console/secret
            {{- end }}
            {{- with index .Values.settings "audit_topic" }}
            - --audit-topic={{ . }}
            {{- end }}
          env:
            - name: COORD_URL
              value: coord{{ if $tls }}s{{ end }}://{{ include "coord.service" . }}:7400{{ if $certificate }}?ca=/etc/coord/tls/ca.crt{{ end }}
            {{- if $needsSecret }}
            - name: COORD_SECRET_FILE
              value: /etc/coord/secret/COORD_SECRET
            {{- end }}
          ports:
            - { name: console, containerPort: 7490 }
          readinessProbe:
            httpGet: { path: /livez, port: console, scheme: {{ ternary "HTTPS" "HTTP" (eq $tls "true") }} }
            periodSeconds: 5
          livenessProbe:
            httpGet: { path: /livez, port: console, scheme: {{ ternary "HTTPS" "HTTP" (eq $tls "true") }} }
            periodSeconds: 10
            failureThreshold: 6
          resources: {{- toYaml .Values.console.resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: tmp, mountPath: /tmp }
            {{- if $needsSecret }}
            - { name: secret, mountPath: /etc/coord/secret, readOnly: true }
            {{- else if $certificate }}
            - { name: tls, mountPath: /etc/coord/tls, readOnly: true }
            {{- end }}
            {{- if .Values.console.secret }}
            - { name: console, mountPath: /etc/coord/console, readOnly: true }
            {{- end }}
      volumes:
        - name: tmp
          emptyDir: {}
        {{- if $needsSecret }}
        {{- include "coord.secretVolume" . | nindent 8 }}
        {{- else if $certificate }}
        - name: tls
          secret: { secretName: {{ $certificate }}, defaultMode: 0440 }
        {{- end }}
        {{- with .Values.console.secret }}
        - name: console
          secret: { secretName: {{ . }}, defaultMode: 0440 }
        {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "coord.labels" . | nindent 4 }}
    app.kubernetes.io/component: console
spec:
  selector: {{- include "coord.consoleSelector" . | nindent 4 }}
  ports:
    - { name: console, port: 7490, targetPort: console }
{{- end }}
