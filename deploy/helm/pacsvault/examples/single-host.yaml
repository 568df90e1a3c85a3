# For evaluation only: three single-node sites on one host. It tolerates the loss of a pod, but not of the host.
singleHost: true
sites:
  a: {nodes: 1, gateways: 1}
  b: {nodes: 1, gateways: 0}
  c: {nodes: 1, gateways: 0}
node:
  storage:
    data: {size: 2Gi}
    volumes: {size: 10Gi}
  resources:
    requests: {cpu: 50m, memory: 256Mi}
