# The values of a first install. An upgrade keeps those that you leave out.
# docs/operating/kubernetes.md explains them.

# The image that you have built from deploy/Dockerfile.
image: ""
imagePullPolicy: IfNotPresent
imagePullSecrets: []

# The number of storage pods. Each has one storage node, one coordinator and one disk.
replicas: 3

# The copies of each key, and how many of them a read and a write wait for. n and w cannot change.
"n": 3
r: 2
w: 2

# memory, written or synced.
durability: synced

# TLS with a key from the cluster's secret. Without it, values cross the network in clear text.
encryption: true

# The port for Redis clients, usually 6379, or 0 for none. It needs `encryption: false`.
redisPort: 0

storage:
  cpu: "2"
  memory: 8Gi
  # How much of that memory a node fills with data: a share, or a size such as 2GB.
  nodeMemory: 50%
  # The size and the class of a disk cannot change by an upgrade. "" is the default class.
  size: 50Gi
  storageClass: ""
  # false lets storage pods share a host, as on a laptop. Each host then counts as a zone.
  onePerHost: true
  # Reading the hosts' zones needs a ClusterRole. With false, each host counts as a zone.
  readZones: true
  nodeSelector: {}
  tolerations: []

head:
  cpu: 500m
  memory: 2Gi
  size: 5Gi
  storageClass: ""
  nodeSelector: {}
  tolerations: []

# A Secret whose key `token` is Ray's token. By default, a random one is made once.
rayTokenSecret: ""

metrics:
  enabled: false
  # A Secret whose key `token` Prometheus must send. By default, a random one is made once.
  tokenSecret: ""

backup:
  # A schedule in the form of cron, such as "0 3 * * *", or "" for no backups.
  schedule: ""
  # Either a bucket, such as s3://backups/shop?region=eu-west-1, or an existing volume claim.
  uri: ""
  claim: ""
  # A Secret whose keys become the variables of the backup, such as AWS_ACCESS_KEY_ID, and also
  # files in /credentials, for GOOGLE_APPLICATION_CREDENTIALS.
  credentialsSecret: ""
  # An existing account, as for a workload identity.
  serviceAccountName: ""
  # A backup that has not finished after this time fails, so that the next one can start.
  activeDeadlineSeconds: 21600

# The remaining values apply to all pods.

# An existing account, which gets all the chart's roles. By default, the chart makes its own.
serviceAccountName: ""
# Fields that replace those of the chart's security contexts, for the pods and their containers.
podSecurityContext: {}
securityContext: {}
podAnnotations: {}
podLabels: {}
# `storage` and `head` add their own to these two.
nodeSelector: {}
tolerations: []
affinity: {}
topologySpreadConstraints: []
priorityClassName: ""
