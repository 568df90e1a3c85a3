{{- if .Values.priorityClasses.create }}
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: {{ include "pacsvault.priorityPrefix" . }}-node
  labels:
    {{- include "pacsvault.labels" "pacsvault" | nindent 4 }}
  # Pods of earlier revisions cannot be recreated without their class.
  annotations: {helm.sh/resource-policy: keep}
value: 1000000000
description: For pacsvault nodes, which cannot move to another host if their volumes are local.
---
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: {{ include "pacsvault.priorityPrefix" . }}-service
  labels:
    {{- include "pacsvault.labels" "pacsvault" | nindent 4 }}
  # Pods of earlier revisions cannot be recreated without their class.
  annotations: {helm.sh/resource-policy: keep}
value: 999999000
description: For pacsvault's gateways, controller and webhook, which must not displace its nodes.
{{- end }}
