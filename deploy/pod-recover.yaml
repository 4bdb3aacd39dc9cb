# Makes a new cluster from the volume of coord-0.  See "Restore a cluster" in deploy/README.md.  Write your image into it.
apiVersion: v1
kind: Pod
metadata: { name: coord-recover }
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
    - name: recover
      image: registry.example.com/coord:0.10.0
      workingDir: /var/lib/coord
      command: [sh, -c, coord recover --from data --to new && mv data lost && mv new data]
      resources: # as in your values: a namespace with a quota needs them
        requests: { cpu: 500m, memory: 512Mi }
        limits: { memory: 2Gi }
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: { drop: [ALL] }
      volumeMounts:
        - { name: data, mountPath: /var/lib/coord }
        - { name: tmp, mountPath: /tmp }
  volumes:
    - name: tmp
      emptyDir: {}
    - name: data
      persistentVolumeClaim: { claimName: data-coord-0 }
