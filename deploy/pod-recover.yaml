# Makes a new cluster from the volume of coord-0.  See "Restore a cluster" in deploy/README.md.  Write your image into it.
apiVersion: v1
kind: Pod
metadata: { name: coord-recover }
spec:
  restartPolicy: Never
  securityContext: { runAsUser: 10001, runAsGroup: 10001, fsGroup: 10001 }
  containers:
    - name: recover
      image: registry.example.com/coord:0.4.0
      workingDir: /var/lib/coord
      command: [sh, -c, coord recover --from data --to new && mv data lost && mv new data]
      volumeMounts: [{ name: data, mountPath: /var/lib/coord }]
  volumes:
    - name: data
      persistentVolumeClaim: { claimName: data-coord-0 }
