{{- $revision := include "pacsvault.revision" . }}
{{- $storage := .Values.node.storage }}
{{- range $site := (include "pacsvault.topology" . | fromJson).sites }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: pacsvault-{{ $site.name }}
  labels:
    {{- include "pacsvault.labels" "pacsvault" | nindent 4 }}
    pacsvault.io/site: {{ quote $site.name }}
  annotations:
    pacsvault.io/revision: {{ quote $revision }}
    pacsvault.io/rollout-paused: {{ quote $.Values.rollout.paused }}
    pacsvault.io/rollout-soak-seconds: {{ int $.Values.rollout.soakSeconds | quote }}
    pacsvault.io/rollout-timeout-seconds: {{ int $.Values.rollout.timeoutSeconds | quote }}
spec:
  replicas: {{ $site.nodes }}
  serviceName: pacsvault-peers
  # Nodes become ready only after they have reached each other.
  podManagementPolicy: Parallel
  # Kubernetes does not update pods below the partition. The controller updates them, one at a time across all sites.
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {partition: 1000000}
  revisionHistoryLimit: 100
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  selector:
    matchLabels: {app.kubernetes.io/name: pacsvault, pacsvault.io/site: {{ quote $site.name }}}
  template:
    {{- include "pacsvault.nodeTemplate" (dict "root" $ "site" $site) | nindent 4 }}
  volumeClaimTemplates:
    {{- if $site.witness }}
    {{- include "pacsvault.claim" (merge (dict "name" "data" "size" $.Values.witness.dataSize) $storage.data) | nindent 4 }}
    {{- else }}
    {{- include "pacsvault.claim" (merge (dict "name" "data") $storage.data) | nindent 4 }}
    {{- end }}
    {{- if $site.hasDisks }}
    {{- range until (int $storage.volumes.count) }}
    {{- include "pacsvault.claim" (merge (dict "name" (printf "volume-%d" (add1 .))) $storage.volumes) | nindent 4 }}
    {{- end }}
    {{- end }}
{{- if $.Values.multiCluster.localSite }}
{{- range until (int $site.nodes) }}
---
# The address of one node for the other Kubernetes clusters.
apiVersion: v1
kind: Service
metadata:
  name: pacsvault-{{ . }}
  labels:
    {{- include "pacsvault.labels" "pacsvault" | nindent 4 }}
spec:
  type: NodePort
  publishNotReadyAddresses: true
  selector: {statefulset.kubernetes.io/pod-name: pacsvault-{{ $site.name }}-{{ . }}}
  ports:
    - {name: grpc, port: 7400, targetPort: grpc, nodePort: {{ add $.Values.multiCluster.firstNodePort . }}}
{{- end }}
{{- end }}
{{- end }}
---
# Gives every node a stable DNS name. Nodes must reach each other to become ready, so unready pods are included.
apiVersion: v1
kind: Service
metadata:
  name: pacsvault-peers
  labels:
    {{- include "pacsvault.labels" "pacsvault" | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: pacsvault}
  ports:
    - {name: grpc, port: 7400, targetPort: grpc}
---
# The entry point for clients. It routes to any ready node, from which the client discovers the others.
# Witnesses and object store nodes are excluded, because they have no keyring.
apiVersion: v1
kind: Service
metadata:
  name: pacsvault
  labels:
    {{- include "pacsvault.labels" "pacsvault" | nindent 4 }}
spec:
  selector: {app.kubernetes.io/name: pacsvault, pacsvault.io/serves-clients: "true"}
  ports:
    - {name: grpc, port: 7400, targetPort: grpc}
---
# One budget covers all sites, because separate budgets would allow simultaneous evictions in two sites.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: pacsvault
  labels:
    {{- include "pacsvault.labels" "pacsvault" | nindent 4 }}
spec:
  {{- if .Values.evictionWebhook.enabled }}
  # The webhook decides instead. The budget must not block an eviction for which the webhook has taken the lease.
  maxUnavailable: 100%
  {{- else }}
  maxUnavailable: 1
  {{- end }}
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {app.kubernetes.io/name: pacsvault}
