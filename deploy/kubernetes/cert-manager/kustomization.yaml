# The three-zones overlay with certificates issued and renewed by cert-manager instead of `pacsvault pki secrets`. Run
# these commands before you apply it:
#
#   pacsvault pki init pki           # Prints the cluster ID. Enter it as `id` below.
#   kubectl apply -f deploy/kubernetes/namespace.json
#   kubectl -n pacsvault create secret tls pacsvault-ca --cert pki/ca.pem --key pki/ca.key
#   pacsvault key export --keyring pki/keyring.toml # Store the output offline. Without the keys, all data is lost.
#   kubectl -n pacsvault create secret generic pacsvault-keyring --from-file=pki/keyring.toml --dry-run=client -o yaml | kubectl apply -f -
#   pacsvault key restrict main --keyring pki/keyring.toml --out pki/gateway-keyring.toml # List the gateways' tenants.
#   kubectl -n pacsvault create secret generic pacsvault-gateway-keyring --from-file=keyring.toml=pki/gateway-keyring.toml --dry-run=client -o yaml | kubectl apply -f -
#
# Repeat the last three commands whenever a `pacsvault key` command changes the keyring.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../three-zones, certificates.yaml]
# To schedule backups, uncomment this line and see docs/operations/kubernetes.md:
# components: [../backup]
configMapGenerator:
  - name: pacsvault-cluster
    namespace: pacsvault
    options: {disableNameSuffixHash: true}
    literals: [id=00000000000000000000000000000000]
replacements:
  - source: {kind: ConfigMap, name: pacsvault-cluster, fieldPath: data.id}
    targets:
      - select: {kind: Certificate}
        fieldPaths: [spec.uris.0]
        options: {delimiter: /, index: 2}
patches:
  - target: {kind: Job, name: pacsvault-init}
    patch: |-
      apiVersion: batch/v1
      kind: Job
      metadata: {name: any}
      spec:
        template:
          spec:
            containers:
              - name: init
                env:
                  - {name: PACSVAULT_CA, value: /certificates/ca.crt}
                  - {name: PACSVAULT_CERT, value: /certificates/tls.crt}
                  - {name: PACSVAULT_KEY, value: /certificates/tls.key}
  # Mount each site's node certificates from the Secrets that cert-manager maintains.
  - target: {kind: StatefulSet, name: pacsvault-a}
    patch: |-
      - {op: test, path: /spec/template/spec/volumes/1/name, value: certificates}
      - {op: remove, path: /spec/template/spec/volumes/1/secret}
      - op: add
        path: /spec/template/spec/volumes/1/projected
        value:
          defaultMode: 0440
          sources:
            - secret: {name: pacsvault-keyring, optional: true}
            - secret: {name: pacsvault-a-0, items: [{key: ca.crt, path: ca.pem}, {key: tls.crt, path: pacsvault-a-0.pem}, {key: tls.key, path: pacsvault-a-0.key}]}
            - secret: {name: pacsvault-a-1, items: [{key: tls.crt, path: pacsvault-a-1.pem}, {key: tls.key, path: pacsvault-a-1.key}]}
  - target: {kind: StatefulSet, name: pacsvault-b}
    patch: |-
      - {op: test, path: /spec/template/spec/volumes/1/name, value: certificates}
      - {op: remove, path: /spec/template/spec/volumes/1/secret}
      - op: add
        path: /spec/template/spec/volumes/1/projected
        value:
          defaultMode: 0440
          sources:
            - secret: {name: pacsvault-keyring, optional: true}
            - secret: {name: pacsvault-b-0, items: [{key: ca.crt, path: ca.pem}, {key: tls.crt, path: pacsvault-b-0.pem}, {key: tls.key, path: pacsvault-b-0.key}]}
            - secret: {name: pacsvault-b-1, items: [{key: tls.crt, path: pacsvault-b-1.pem}, {key: tls.key, path: pacsvault-b-1.key}]}
  - target: {kind: StatefulSet, name: pacsvault-c}
    patch: |-
      - {op: test, path: /spec/template/spec/volumes/1/name, value: certificates}
      - {op: remove, path: /spec/template/spec/volumes/1/secret}
      - op: add
        path: /spec/template/spec/volumes/1/projected
        value:
          defaultMode: 0440
          sources:
            - secret: {name: pacsvault-keyring, optional: true}
            - secret: {name: pacsvault-c-0, items: [{key: ca.crt, path: ca.pem}, {key: tls.crt, path: pacsvault-c-0.pem}, {key: tls.key, path: pacsvault-c-0.key}]}
            - secret: {name: pacsvault-c-1, items: [{key: tls.crt, path: pacsvault-c-1.pem}, {key: tls.key, path: pacsvault-c-1.key}]}
  - target: {kind: Deployment, name: pacsvault-gateway}
    patch: |-
      - {op: test, path: /spec/template/spec/volumes/1/name, value: certificates}
      - {op: remove, path: /spec/template/spec/volumes/1/secret}
      - op: add
        path: /spec/template/spec/volumes/1/projected
        value:
          defaultMode: 0440
          sources:
            - secret: {name: pacsvault-gateway-keyring}
            - secret: {name: pacsvault-gateway, items: [{key: ca.crt, path: ca.pem}, {key: tls.crt, path: cert.pem}, {key: tls.key, path: key.pem}]}
  - target: {kind: CronJob}
    patch: |-
      - {op: test, path: /spec/jobTemplate/spec/template/spec/volumes/0/name, value: certificates}
      - {op: remove, path: /spec/jobTemplate/spec/template/spec/volumes/0/secret}
      - op: add
        path: /spec/jobTemplate/spec/template/spec/volumes/0/projected
        value:
          defaultMode: 0440
          sources:
            - secret: {name: pacsvault-keyring, optional: true}
            - secret: {name: pacsvault-backup, items: [{key: ca.crt, path: ca.pem}, {key: tls.crt, path: cert.pem}, {key: tls.key, path: key.pem}]}
