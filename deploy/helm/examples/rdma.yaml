# Nodes and gateways on a RoCE network; combine it with another example. It needs, on their machines:
# - a device plugin that offers the cards as the resource `rdma/roce`, such as the RDMA shared device plugin or the SR-IOV one;
# - Multus, with a NetworkAttachmentDefinition `roce` that gives each pod an address on a card;
# - a container runtime without a limit on locked memory (`LimitMEMLOCK=infinity` in its unit).
node:
  podAnnotations: {k8s.v1.cni.cncf.io/networks: roce}
  # `auto` stands for the pod's addresses on RDMA devices. A pod without a device does not start.
  options: {fabric: verbs, listen: ["auto:9201"]}
  resources: {limits: {rdma/roce: 1}}
gateway:
  podAnnotations: {k8s.v1.cni.cncf.io/networks: roce}
  options: {fabric: verbs, rdma_listen: ["auto:9100"]}
  resources: {limits: {rdma/roce: 1}}
