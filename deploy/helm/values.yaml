# One release for each namespace: resource names are fixed, and the same as in deploy/kubernetes.

image:
  repository: ""                          # required, without a tag; built from deploy/Containerfile
  tag: ""                                 # default: the chart's appVersion
  pullSecrets: []

store:
  url: ""                                 # required, such as s3://lakebed/production?region=eu-central-1
  movedFrom: ""                           # the previous bucket, prefix and endpoint; without it, an upgrade cannot change them
  secret: object-storage                  # environment variables such as AWS_ACCESS_KEY_ID; need not exist
  serviceAccountAnnotations: {}           # to bind a cloud role instead

zones:
  spread: preferred                       # required: every node needs a zone label
  singleNode: false                       # true lets all pods share a node, for a test
  nodes: {}                               # zone by node name, read when a pod without the label topology.kubernetes.io/zone starts

certificates:
  source: secrets                         # secrets: you create ROLE-credentials; cert-manager: the chart does
  issuerRef: {}                           # for cert-manager; default: a CA for this release alone

monitoring:
  namespace: monitoring                   # the network policy admits it to the admin ports
  scrapeConfig: false                     # true: a ScrapeConfig for the Prometheus Operator
  secret: prometheus-credentials          # its ca.crt, and a viewer's token
  rules: ""                               # for a PrometheusRule: --set-file monitoring.rules=deploy/monitoring/alerts.yml
  labels: {}                              # by which your Prometheus selects both

networkPolicy: true

# During an upgrade, the last role whose pods are replaced: controller, safekeeper, pageserver, gateway, then all.
rollOut: all

# Each role also takes `nodeSelector`, `tolerations` and `env`, as in a pod; `filesSecret`, a Secret to mount at /etc/lakebed-files,
# such as key files or the store's CA; and `config`, further TOML lines for its own table.
# `podLabels` adds labels to a role's pods, such as azure.workload.identity/use: "true".
# In `config` and `publicAddress`, the words NODE_ID, POD and NAMESPACE are replaced by those of the pod.
# A `volume` also takes `storageClass`. To enlarge one later, see README.md.
controller:
  resources:
    requests: {cpu: 100m, memory: 256Mi}
  volume: {size: 1Gi}

safekeeper:
  replicas: 3                             # decommission a safekeeper before you lower this
  resources:
    requests: {cpu: 250m, memory: 1Gi}
  volume: {size: 50Gi}                    # holds acknowledged commits, so it must honour fsync
  nodeIds: {}                             # new node ID, from 1001, by pod name, after the loss of a volume

pageserver:
  replicas: 2
  resources:
    requests: {cpu: 500m, memory: 2Gi}    # the default memory budget is four fifths of this
  volume: {size: 100Gi}

agent:
  replicas: 2
  resources:                              # for all its computes together
    requests: {cpu: "1", memory: 8Gi, ephemeral-storage: 12Gi}
  drainSeconds: 300                       # for a stopping pod to hand its endpoints over; added to the grace period
  maxComputes: 16
  localCache: 512MiB                      # for each compute
  keptFiles: 2GiB                         # for all stopped computes; with the caches, within ephemeral-storage or cacheVolume
  # cacheVolume: {size: 100Gi}            # instead of the node's disk; deleted with its pod; also takes storageClass
  sharedMemory: 2Gi                       # 1 MiB for each GiB of relations
  # runtimeClassName: cgroup-writable     # a runtime that lets agents enforce the limits of endpoints

gateway:
  # replicas: 3                           # default: 3, or 2 with ClusterIP
  resources:
    requests: {cpu: 500m, memory: 512Mi}
  drainSeconds: 300                       # for a stopping pod to close its sessions between transactions
  # noticeSeconds: 150                    # accepts logins for this long first, at most half of the drain; default: 150, or 10 with ClusterIP
  # minReadySeconds: 120                  # from a new pod's readiness to the next pod's stop; default: 120, or 10 with ClusterIP
  publicAddress: ""                       # HOST:PORT in connection strings; default: the Service postgres
  domain: ""                              # turns on TLS for *.DOMAIN, with the Secret gateway-tls
  service:
    type: ClusterIP
    annotations: {}
    externalTrafficPolicy: Local          # keeps the clients' addresses, for --allow; or Cluster
    healthCheckFrom: []                   # a load balancer's networks, which the network policy admits to port 7104

lake:
  replicas: 0
  resources:
    requests: {cpu: "1", memory: 3Gi, ephemeral-storage: 4Gi}
  maxJobs: 8
  jobMemory: 256MiB
  allowedLocations: []                    # required with replicas, such as s3://example-lake
  serviceAccountAnnotations: {}           # to bind a cloud role; workers then have the ServiceAccount lakebed-lake to themselves
