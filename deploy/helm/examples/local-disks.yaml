# Production on fourteen machines with twelve disks each. The storage class `local-disks` has a local persistent volume for every disk, whose file
# system is mounted on its machine, and `local-ssd` one on an SSD of three machines or more. The fourteen have the label `storage=disks`, and may have a
# taint `storage`. `metrics.podMonitor` needs the Prometheus operator.
spread: DoNotSchedule
meta:
  volume: {size: 200Gi, storageClass: local-ssd}
  # The folder of a disk that is not mounted looks like an empty volume.
  replaceLost: false
  tolerations: [{key: storage, operator: Exists}]
node:
  count: 14
  disks: 12
  volume: {size: 18Ti, storageClass: local-disks}
  replaceLost: false
  resources: {requests: {cpu: "4", memory: 3Gi}}
  nodeSelector: {storage: disks}
  tolerations: [{key: storage, operator: Exists}]
gateway:
  replicas: 4
  options: {pool: 1GiB, cache: 4GiB}
  resources: {requests: {cpu: "8", memory: 8Gi}}
  tolerations: [{key: storage, operator: Exists}]
metrics:
  podMonitor: true
