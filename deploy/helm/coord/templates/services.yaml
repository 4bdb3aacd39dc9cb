# Gives each pod a name of its own.  Nodes must find each other before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "coord.nodesName" . }}
  labels: {{- include "coord.labels" . | nindent 4 }}
    app.kubernetes.io/component: nodes
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "coord.selector" . | nindent 4 }}
  ports:
    - { name: coord, port: 7400, targetPort: coord }
    - { name: http, port: 7480, targetPort: http }
---
# For clients and browsers: leads to a node that is ready.  A client then learns the names of all nodes.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "coord.name" . }}
  labels: {{- include "coord.labels" . | nindent 4 }}
spec:
  selector: {{- include "coord.selector" . | nindent 4 }}
  ports:
    - { name: coord, port: 7400, targetPort: coord }
    - { name: http, port: 7480, targetPort: http }
