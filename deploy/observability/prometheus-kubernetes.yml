# Example Prometheus configuration for Kubernetes. It scrapes every pod in the namespace that exposes the operations
# port. Use one job for each pacsvault cluster.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: pacsvault
    # Keep the `site` and `node` labels that each node exports.
    honor_labels: true
    kubernetes_sd_configs:
      - role: pod
        namespaces: {names: [pacsvault]}
    relabel_configs:
      - source_labels: [__meta_kubernetes_pod_container_port_number]
        regex: "9400"
        action: keep
      - source_labels: [__meta_kubernetes_pod_name]
        target_label: instance
      - source_labels: [__meta_kubernetes_pod_name]
        target_label: pod
