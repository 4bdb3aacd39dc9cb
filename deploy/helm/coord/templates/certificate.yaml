{{- if and .Values.tls.issuer (not .Values.tls.secret) }}
{{- $name := include "coord.name" . }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}
  labels: {{- include "coord.labels" . | nindent 4 }}
spec:
  secretName: {{ $name }}-tls
  issuerRef: {{- toYaml .Values.tls.issuer | nindent 4 }}
  commonName: {{ $name }}
  privateKey: { algorithm: ECDSA, size: 256, rotationPolicy: Always }
  usages: [digital signature, server auth, client auth]
  dnsNames:
    - "*.{{ include "coord.podDomain" . }}"
    - {{ $name }}.{{ .Release.Namespace }}.svc
    - {{ $name }}.{{ .Release.Namespace }}
    - {{ $name }}
    {{- if .Values.console.enabled }}
    - {{ include "coord.consoleName" . }}.{{ .Release.Namespace }}.svc
    {{- end }}
    - localhost
  {{- if not (include "coord.engine" .) }}
  # With an access file, nodes accept only certificates that name them.  Five are enough for all values of `replicas`.
  uris:
    {{- range until 5 }}
    - urn:coord:node:{{ include "coord.setName" $ }}-{{ . }}
    {{- end }}
  {{- end }}
{{- end }}
