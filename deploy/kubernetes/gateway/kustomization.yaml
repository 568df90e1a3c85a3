# The gateway: scanners, PACS, viewers and clients of S3 reach the vault here. An overlay that has `components: [../gateway]` gets two pods for
# this Kubernetes cluster; `replicas` in the overlay sets more, which are spread over the zones.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [gateway.yaml]
configMapGenerator:
  # Its name ends with a mark of its content: a changed file replaces the pods, one by one, each after its associations have ended.
  - name: pacsvault-gateway
    namespace: pacsvault
    files: [gateway.toml]
