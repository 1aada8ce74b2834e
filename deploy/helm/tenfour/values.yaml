# The values of a cluster of 14 nodes. docs/operations/kubernetes.md says how to choose them.

image:
  # Where you have pushed the image that `./package --only oci` makes.
  repository: tenfour
  # By default that of the chart.
  tag: ""
  pullPolicy: IfNotPresent
  # Names of secrets for the registry.
  pullSecrets: []

# Keys and the root user. By default they are made at the first install, and kept ever after.
secret:
  # Or the name of a secret with `cluster-id`, `cluster.key`, `master.key` and `credentials`. Tools that only render charts need one (Argo CD).
  existing: ""

# Options of the [cluster] section, such as {wire_encryption: always}.
cluster:
  options: {}

# The domain of services' names.
clusterDomain: cluster.local

# Whether two pods of a kind may share a machine. ScheduleAnyway: if no other machine fits; DoNotSchedule: never, the pod stays Pending. Use
# DoNotSchedule in production. Pods that share a machine are lost together, so the number of machines decides what the cluster survives: on fewer than
# three, not the loss of one. Pods are also spread over zones as far as possible, if machines have zone labels.
spread: ScheduleAnyway

# Upgrades restart pods of a kind one by one, each when the previous one has caught up and this much more time has passed. Kubernetes 1.33 ignores the pause.
pauseSeconds: 15

# `helm upgrade` first checks that a node and a metadata replica can be stopped. Skip that for an upgrade that repairs a degraded cluster.
skipUpgradeCheck: false

# Replicas of the metadata.
meta:
  # On a machine each, 3 survive the loss of one, 5 of two.
  replicas: 3
  volume:
    size: 20Gi
    # By default the cluster's own.
    storageClass: ""
  # An empty volume means that the replica was lost: it learns everything from the others. Not for volumes that may be empty since a disk is not mounted.
  replaceLost: true
  # Options of `tenfour meta`.
  options: {}
  resources:
    requests: {cpu: 500m, memory: 2Gi}
  nodeSelector: {}
  tolerations: []

# Nodes, which keep the objects.
node:
  # On 14 machines or more, any four may be lost; on 7, two; on 3, one.
  count: 14
  # Volumes of each.
  disks: 1
  volume:
    # Nine tenths of it are filled.
    size: 1Ti
    storageClass: ""
  # An empty volume means that the disk was lost: its shards are rebuilt there. Not for volumes that may be empty since a disk is not mounted.
  replaceLost: true
  # Nodes in one zone (topology.kubernetes.io/zone) fail together, and shards are spread over zones. Needs Kubernetes 1.35; older ones count as one zone.
  zones: true
  # Let RDMA clients receive large reads straight from the nodes, on port 9203. They must be able to reach the nodes' pods.
  directReads: false
  # Annotations of the pods, such as the networks that Multus attaches.
  podAnnotations: {}
  # Options of `tenfour node`.
  options: {}
  resources:
    requests: {cpu: 500m, memory: 1Gi}
  nodeSelector: {}
  tolerations: []

# Gateways, which serve S3.
gateway:
  replicas: 2
  service:
    type: ClusterIP
    port: 9000
    annotations: {}
  tls:
    # The name of a secret with `tls.crt` and `tls.key`, as cert-manager makes them; without one, S3 is served over plain HTTP.
    secret: ""
  # Buckets may stand before this name; by default that of the service.
  domain: ""
  # OpenID Connect issuers that need a CA or a token: {url: URL, thisCluster: true} for this cluster's service accounts, or
  # {url: URL, caSecret: NAME, tokenSecret: NAME, jwksUrl: URL}, where all but the URL are optional and the secrets have `ca.crt` and `token`.
  identityProviders: []
  # Annotations of the pods, such as the networks that Multus attaches.
  podAnnotations: {}
  # Options of `tenfour gateway`.
  options: {}
  resources:
    requests: {cpu: "1", memory: 2Gi}
  nodeSelector: {}
  tolerations: []

# Metrics for Prometheus, at port 9014 of each gateway's pod.
metrics:
  enabled: true
  # Have Prometheus' operator collect them; else the pods' annotations say where they are.
  podMonitor: false

# RuntimeDefault of many runtimes forbids io_uring, and disks are read without. Unconfined, or a profile of your own, allows it.
seccompProfile:
  type: RuntimeDefault
