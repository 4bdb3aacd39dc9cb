# Name of a secret.  Its key `COORD_SECRET` has the secret from `coord init`.  Nodes make their certificates and tokens from it.
clusterSecret: ""

# Number of nodes: 1, 3 or 5.  Before you lower it, remove nodes from the cluster: see deploy/README.md.
# With an engine: any number, and you can change it at any time.  Default: 3, or 2 with an engine.
replicas: null

# How pods with volumes get a changed image or setting: see "Upgrade" in deploy/README.md.
# RollingUpdate: Kubernetes replaces one after the other.  OnDelete: you delete each pod yourself.
updateStrategy: RollingUpdate

# A PostgreSQL that keeps the data of all nodes.  They then have no volumes, and one works while the others stand by.
engine:
  # Name of a secret.  Its key `url` has the URL of the database: see docs/database.md.
  secret: ""
  # Without a secret: the URL itself.  The chart makes a secret of it.
  url: ""
  # Needed with `tls` on GKE, unless it uses Cloud DNS: NAMESPACE.pod.  See deploy/README.md.
  podDomain: ""

image:
  repository: coord
  # Default: appVersion in Chart.yaml.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# With your own authority, set tokenSecret and tls instead of clusterSecret.  To move from one to the other, set all of them.
# Name of a secret.  Its key `token` has the password that nodes and clients share.
# To change it while the cluster works, write up to four lines into it: see docs/maintenance.md.
tokenSecret: ""

# A certificate from your own authority.  All nodes share it.  Set one of these:
tls:
  # Name of a secret with tls.crt, tls.key and ca.crt.
  secret: ""
  # An issuer of cert-manager that has its own authority.  The chart then asks it for a certificate.
  issuer: {}
  #   name: my-authority
  #   kind: ClusterIssuer

# Allow nodes without a token or TLS.  Then every pod that reaches the nodes has access to everything.
insecure: false

# Name of a secret.  Its key `access.toml` has the access file: see docs/access-files.md.
accessSecret: ""

# Other settings, as in `coord server --help`.  For example: raft.heartbeat: 100ms
settings: {}

# The volume of each node.  Kubernetes does not let you change this later.
storage:
  # Default: 10Gi.
  size: ""
  # Default: the storage class of the Kubernetes cluster.  It should be fast, because each write waits for the disk.
  className: ""

resources:
  requests: { cpu: 500m, memory: 512Mi }
  limits: { memory: 2Gi }

# Run each node on a machine of its own: `required`, or `preferred` if there may be fewer machines than nodes.
antiAffinity: preferred
# Spread the nodes over zones; DoNotSchedule insists on it.  A constraint without labelSelector is about the nodes of this release.
topologySpreadConstraints:
  - { topologyKey: topology.kubernetes.io/zone, maxSkew: 1, whenUnsatisfiable: ScheduleAnyway }
nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}

# The website for operators: see docs/console.md.
console:
  enabled: true
  replicas: 1
  # The path at which an ingress shows it, such as /coord.
  rootPath: ""
  # Name of a secret, needed for several replicas.  Its key `secret` has random text, and all of them accept the same logins.
  secret: ""
  resources:
    requests: { cpu: 50m, memory: 128Mi }
    limits: { memory: 1Gi }

# Objects for the Prometheus operator: scrape configurations for the nodes and the console, and the alert rules of docs/alerts.yml.
prometheus:
  enabled: false
  # Labels by which your Prometheus finds these objects.  For example: release: kube-prometheus-stack
  labels: {}
  interval: 15s
  # Name of a secret whose key `token` has one token, without a line break.  With clusterSecret, it also needs the key `ca.crt`.
  # The token needs at least the role `read`; without a console, `monitor` is enough.
  # Default: tokenSecret.  Then Prometheus gets no metrics while you change that token, because it has several lines.
  tokenSecret: ""
