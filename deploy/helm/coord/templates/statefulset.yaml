{{- include "coord.check" . }}
{{- if not (include "coord.engine" .) }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "coord.setName" . }}
  labels: {{- include "coord.labels" . | nindent 4 }}
spec:
  replicas: {{ include "coord.replicas" . }}
  serviceName: {{ include "coord.nodesName" . }}
  # A node is ready only with a majority, so no pod may wait for another one to start.
  podManagementPolicy: Parallel
  {{- if eq (.Values.updateStrategy | default "") "OnDelete" }}
  # The API server fills in rollingUpdate by default, and refuses it together with OnDelete.
  updateStrategy: { type: OnDelete, rollingUpdate: null }
  {{- else }}
  {{- include "coord.checkUpgrade" . }}
  updateStrategy: { type: RollingUpdate, rollingUpdate: { partition: 0 } }
  {{- end }}
  selector:
    matchLabels: {{- include "coord.selector" . | nindent 6 }}
  template: {{- include "coord.pod" . | nindent 4 }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources: { requests: { storage: {{ .Values.storage.size | default "10Gi" }} } }
{{- end }}
