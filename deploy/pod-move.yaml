# Copies a cluster from the volume of coord-0 into a database.  See "Move a cluster into the database" in deploy/README.md.
# Write your image into it.
apiVersion: v1
kind: Pod
metadata: { name: coord-move }
spec:
  restartPolicy: Never
  securityContext: { runAsUser: 10001, runAsGroup: 10001, fsGroup: 10001 }
  containers:
    - name: move
      image: registry.example.com/coord:0.4.0
      command: [sh, -c, coord recover --from /var/lib/coord/data --to "`cat /etc/coord/engine/url`"]
      volumeMounts:
        - { name: data, mountPath: /var/lib/coord }
        - { name: engine, mountPath: /etc/coord/engine }
  volumes:
    - name: data
      persistentVolumeClaim: { claimName: data-coord-0 }
    - name: engine
      secret: { secretName: coord-database }
