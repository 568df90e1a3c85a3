{{- $monitoring := .Values.monitoring }}
{{- if $monitoring.podMonitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: pacsvault
  labels:
    {{- include "pacsvault.labels" "pacsvault" | nindent 4 }}
    {{- include "pacsvault.items" (list $monitoring.podMonitor.labels 4) }}
spec:
  selector:
    matchLabels: {app.kubernetes.io/part-of: pacsvault}
  podMetricsEndpoints:
    - port: ops
      interval: 15s
      # Keep the `site` and `node` labels that each process exports.
      honorLabels: true
      relabelings:
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
        - {action: replace, targetLabel: job, replacement: {{ $monitoring.job | default .Release.Namespace | quote }}}
{{- end }}
{{- if $monitoring.prometheusRule.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: pacsvault
  labels:
    {{- include "pacsvault.labels" "pacsvault" | nindent 4 }}
    {{- include "pacsvault.items" (list $monitoring.prometheusRule.labels 4) }}
spec:
  {{- .Files.Get "files/alerts.yml" | fromYaml | toYaml | nindent 2 }}
{{- end }}
{{- if $monitoring.serviceAccount }}
---
# Allows Prometheus to discover the pods in this namespace.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: pacsvault-prometheus
  labels:
    {{- include "pacsvault.labels" "pacsvault" | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [pods]
    verbs: [get, list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: pacsvault-prometheus
  labels:
    {{- include "pacsvault.labels" "pacsvault" | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: pacsvault-prometheus}
subjects:
  - kind: ServiceAccount
    name: {{ quote $monitoring.serviceAccount }}
    namespace: {{ quote $monitoring.namespace }}
{{- end }}
