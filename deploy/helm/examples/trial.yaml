# A small cluster to try: four nodes. On three machines or more, one machine may be lost.
meta:
  volume: {size: 1Gi}
  resources: {requests: {cpu: 50m, memory: 256Mi}}
node:
  count: 4
  volume: {size: 10Gi}
  resources: {requests: {cpu: 50m, memory: 384Mi}}
gateway:
  replicas: 1
  options: {pool: 128MiB, cache: 64MiB}
  resources: {requests: {cpu: 100m, memory: 512Mi}}
