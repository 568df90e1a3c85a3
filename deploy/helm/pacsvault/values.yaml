# README.md describes every value. An unknown value is an error.

image:
  repository: localhost/pacsvault
  tag: ""
  digest: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# Each site is a failure domain. List your zones with `kubectl get nodes -L topology.kubernetes.io/zone`.
# To remove a default site, set it to null. Do not change the zone of a site that stores data.
sites:
  a: {zone: zone-a, nodes: 2}
  b: {zone: zone-b, nodes: 2}
  c: {zone: zone-c, nodes: 2}

# The profiles that use the provider buckets of sites.NAME.objectStore.
# See examples/two-sites-cloud.yaml and examples/cold-tier.yaml.
objectStorage:
  profiles: {}
  packProfile: ""

# For evaluation only: ignore the zones, and allow several nodes on one host.
singleHost: false

# For one Kubernetes cluster in each site. See examples/cluster-per-site.yaml.
multiCluster:
  localSite: ""
  firstNodePort: 30740

# The DICOM systems that may connect, by AE title. The DICOM Service is closed until there is one.
#   CT1:
#     sourceAddresses: [192.0.2.10]
#     allow: [store, commit]
modalities: {}

cluster:
  initialize: true
  allowWriteOutage: false
  # The cluster configuration, such as {tenants: {main: {issuer: NORTH}}, healing: {down_after: 1m}}.
  config: {}
  # Roles in addition to those of the gateways, the modalities and the backup jobs.
  #   - {subject: web/token, roles: [reader]}
  grants: []

secrets:
  # Set this to false to use existing Secrets.
  generate: true
  # Set this to false to derive the Secrets from an existing Secret pacsvault-keys.
  generateKeys: true

certManager:
  enabled: false
  clusterId: ""
  issuerRef: {}

rollout:
  paused: false
  preventScaleDown: true
  soakSeconds: 30
  timeoutSeconds: 600

node:
  # Additional settings of node.toml, such as {site_cache: {size: 10GiB}}.
  config: {}
  logFilter: info,openraft=warn
  # Kubernetes does not allow changes to these values after the installation.
  storage:
    data: {size: 20Gi, storageClass: ""}
    volumes: {count: 1, size: 100Gi, storageClass: ""}
  resources:
    requests: {cpu: 250m, memory: 1Gi}
    limits: {memory: 4Gi}

witness:
  dataSize: 10Gi
  resources:
    requests: {cpu: 100m, memory: 512Mi}
    limits: {memory: 4Gi}

gateway:
  replicasPerSite: 2
  aeTitle: PACSVAULT
  defaultTenant: main
  tenants: []
  # Additional settings of gateway.toml, such as {dicom: {max_associations: 512}}.
  config: {}
  logFilter: info
  shutdownDelaySeconds: 10
  shutdownTimeoutSeconds: 300
  dicomService:
    type: NodePort
    nodePort: 31112
    annotations: {}
    loadBalancerClass: ""
    perSite: false
  web:
    tokenSecret: ""
    ingress: {enabled: false}
    httpRoute: {enabled: false}
  s3:
    ingress: {enabled: false}
    httpRoute: {enabled: false}
  resources:
    requests: {cpu: 250m, memory: 512Mi}
    limits: {memory: 4Gi}

controller:
  resources:
    requests: {cpu: 20m, memory: 64Mi}
    limits: {memory: 1Gi}

backup:
  enabled: false
  suspend: false
  image:
    repository: ""
    tag: ""
    digest: ""
  repositorySecret: pacsvault-repository
  repositoryPorts: [22, 443]
  timeZone: Etc/UTC
  # Each expectEvery must match its schedule. The cluster warns when a run is late.
  run: {schedule: "*/15 * * * *", expectEvery: 15m, extraArgs: []}
  verify: {schedule: "17 9 * * 6", expectEvery: 7d, extraArgs: [--read-data-subset, 5%]}
  restoreTest: {schedule: "17 9 * * 0", expectEvery: 7d, extraArgs: []}
  # A restore test writes unencrypted studies here. Add `medium: Memory` if the hosts' disks are not encrypted.
  scratch: {sizeLimit: 50Gi}
  resources:
    requests: {cpu: 250m, memory: 512Mi}
    limits: {memory: 4Gi}

evictionWebhook:
  enabled: false
  caBundle: ""
  token: ""
  resources:
    requests: {cpu: 10m, memory: 32Mi}
    limits: {memory: 256Mi}

monitoring:
  namespace: monitoring
  serviceAccount: ""
  job: ""
  podMonitor: {enabled: false, labels: {}}
  prometheusRule: {enabled: false, labels: {}}

networkPolicy:
  enabled: true
  apiServerPorts: [443, 6443, 8443, 16443]
  nodeEgress: []
  gatewayEgress: [{}]
  httpFrom: []
  webhookFrom: []
  otherSites: []

priorityClasses:
  create: true
  prefix: ""

# Omit the user and group IDs, so that OpenShift can assign them.
openShift: false

# Use "[::]" if the pods have IPv6 addresses.
listenAddress: 0.0.0.0
