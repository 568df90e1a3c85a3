# Enables the optional features for `cargo xtask manifests`.
image: {pullSecrets: [registry]}
modalities:
  CT1: {sourceAddresses: [192.0.2.10, "2001:db8::10"], address: "192.0.2.10:104"}
  RESEARCH MR:
    sourceAddresses: [198.51.100.0/24]
    allow: [store, query, retrieve]
    tenant: research
    config: {accept_private: true}
  HIS:
    sourceAddresses: [192.0.2.20]
    allow: [update, merge]
    config: {hl7_application: ADMISSIONS}
cluster:
  grants: [{subject: web/token, roles: [reader]}]
  config:
    healing: {down_after: 60s, repair_rate: 104857600}
certManager: {enabled: true, clusterId: 0123456789abcdef0123456789abcdef}
node:
  config:
    site_cache: {size: 10GiB}
  storage:
    volumes: {count: 2, storageClass: local, capacity: 90GiB}
  podLabels: {team: imaging}
  podAnnotations: {example.org/owner: imaging}
  nodeSelector: {example.org/pool: storage}
  tolerations: [{key: storage, operator: Exists}]
  extraEnv: [{name: RUST_BACKTRACE, value: "1"}]
gateway:
  config:
    dicom:
      listen_tls: 0.0.0.0:2762
      tls: {cert: /tls/tls.crt, key: /tls/tls.key}
    hl7: {listen: "0.0.0.0:2575"}
  extraVolumes: [{name: tls, secret: {secretName: pacsvault-gateway-tls}}]
  extraVolumeMounts: [{name: tls, mountPath: /tls, readOnly: true}]
  dicomService: {type: LoadBalancer, perSite: true}
  web:
    tokenSecret: pacsvault-web
    ingress: {enabled: true, host: images.example.org, className: internal, tlsSecret: images-tls}
  s3:
    httpRoute: {enabled: true, host: s3.example.org, parentRefs: [{name: internal, sectionName: https}]}
backup: {enabled: true}
evictionWebhook: {enabled: true, caBundle: example, token: example-token-of-the-webhook}
monitoring:
  serviceAccount: prometheus
  podMonitor: {enabled: true, labels: {release: prometheus}}
  prometheusRule: {enabled: true}
networkPolicy:
  httpFrom: [{ipBlock: {cidr: 10.0.0.0/8}}]
