# Copies a cluster from the volume of coord-0 into a database.  See "Move a cluster into the database" in deploy/README.md.
# Write your image into it.
apiVersion: v1
kind: Pod
metadata: { name: coord-move }
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  imagePullSecrets: [] # as in your values, for example [{ name: registry }]
  tolerations: [] # as in your values
  securityContext:
    runAsNonRoot: true
    runAsUser: 10001
    runAsGroup: 10001
    fsGroup: 10001
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile: { type: RuntimeDefault }
  containers:
    - name: move
      image: registry.example.com/coord:0.10.0
      command: [sh, -c, coord recover --from /var/lib/coord/data --to "`cat /etc/coord/engine/url`"]
      resources: # as in your values: a namespace with a quota needs them
        requests: { cpu: 500m, memory: 512Mi }
        limits: { memory: 2Gi }
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: { drop: [ALL] }
      volumeMounts:
        - { name: data, mountPath: /var/lib/coord }
        - { name: engine, mountPath: /etc/coord/engine }
        - { name: tmp, mountPath: /tmp }
  volumes:
    - name: tmp
      emptyDir: {}
    - name: data
      persistentVolumeClaim: { claimName: data-coord-0 }
    - name: engine
      secret: { secretName: coord-database }
