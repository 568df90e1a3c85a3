# How Prometheus finds nodes and gateways on plain hosts: `ops_listen` of each. One job per cluster. In Kubernetes: prometheus-kubernetes.yml.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: pacsvault
    # A node says itself which site and node it is.
    honor_labels: true
    static_configs:
      - targets: [a1.example.org:9400, b1.example.org:9400, c1.example.org:9400]
      - targets: [gateway1.example.org:9400]
