{{- if .Values.evictionWebhook.enabled }}
{{- $webhook := .Values.evictionWebhook }}
{{- $replicas := dict "matchLabels" (dict "app.kubernetes.io/name" "pacsvault-eviction-webhook") }}
{{- $preferences := list }}
{{- range list "topology.kubernetes.io/zone" "kubernetes.io/hostname" }}
  {{- $term := dict "topologyKey" . "labelSelector" $replicas }}
  {{- $preferences = append $preferences (dict "weight" 100 "podAffinityTerm" $term) }}
{{- end }}
{{- $affinity := dict "podAntiAffinity" (dict "preferredDuringSchedulingIgnoredDuringExecution" $preferences) }}
# Delays the eviction of a node until the node can stop safely.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: pacsvault-eviction-webhook
  labels:
    {{- include "pacsvault.labels" "pacsvault-eviction-webhook" | nindent 4 }}
spec:
  # One replica may be on the host that is being drained.
  replicas: 2
  strategy:
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  selector:
    matchLabels: {app.kubernetes.io/name: pacsvault-eviction-webhook}
  template:
    metadata:
      {{- $annotations := dict "pacsvault.io/credentials-hash" (print $webhook.caBundle $webhook.token | sha256sum) }}
      {{- include "pacsvault.podMetadata" (dict "name" "pacsvault-eviction-webhook" "values" $webhook "annotations" $annotations) | nindent 6 }}
    spec:
      {{- include "pacsvault.podSpec" (dict "root" . "values" $webhook "account" "pacsvault" "priority" "service" "affinity" $affinity) | nindent 6 }}
      containers:
        - name: webhook
          command: [/usr/local/bin/pacsvault, cluster, eviction-webhook, --listen, "{{ .Values.listenAddress }}:8443"]
          args: [--tls-cert, /webhook/tls.crt, --tls-key, /webhook/tls.key, --token-file, /webhook/token]
          {{- include "pacsvault.container" (dict "root" . "resources" $webhook.resources) | nindent 10 }}
          env:
            {{- include "pacsvault.clientEnv" (include "pacsvault.topology" . | fromJson).endpoints | nindent 12 }}
            {{- include "pacsvault.items" (list $webhook.extraEnv 12) }}
          ports:
            - {name: https, containerPort: 8443}
          startupProbe:
            httpGet: {path: /livez, port: https, scheme: HTTPS}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 150
          livenessProbe:
            httpGet: {path: /livez, port: https, scheme: HTTPS}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /livez, port: https, scheme: HTTPS}
            timeoutSeconds: 3
          volumeMounts:
            - {name: certificates, mountPath: /certificates, readOnly: true}
            - {name: webhook, mountPath: /webhook, readOnly: true}
            {{- include "pacsvault.items" (list $webhook.extraVolumeMounts 12) }}
      volumes:
        {{- include "pacsvault.clientVolume" (dict "root" . "secret" "pacsvault-evictor") | nindent 8 }}
        - name: webhook
          secret: {secretName: pacsvault-eviction-webhook, defaultMode: 288}  # 0440
        {{- include "pacsvault.items" (list $webhook.extraVolumes 8) }}
---
apiVersion: v1
kind: Service
metadata:
  name: pacsvault-eviction-webhook
  labels:
    {{- include "pacsvault.labels" "pacsvault-eviction-webhook" | nindent 4 }}
spec:
  selector: {app.kubernetes.io/name: pacsvault-eviction-webhook}
  ports:
    - {name: https, port: 443, targetPort: https}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: pacsvault-eviction-webhook
  labels:
    {{- include "pacsvault.labels" "pacsvault-eviction-webhook" | nindent 4 }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {app.kubernetes.io/name: pacsvault-eviction-webhook}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata:
  name: pacsvault-eviction-webhook-{{ .Release.Namespace }}
  labels:
    {{- include "pacsvault.labels" "pacsvault-eviction-webhook" | nindent 4 }}
webhooks:
  - name: evictions.pacsvault.io
    admissionReviewVersions: [v1]
    sideEffects: NoneOnDryRun
    failurePolicy: Fail
    timeoutSeconds: 15
    # Other pods, including those of the webhook, can be evicted while the webhook is down.
    matchConditions:
      - name: node-pods
        expression: "request.name.matches('^pacsvault-.+-[0-9]{1,4}$')"
    rules:
      - {apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods/eviction]}
    namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: {{ quote .Release.Namespace }}}
    clientConfig:
      caBundle: {{ b64enc $webhook.caBundle }}
      service:
        name: pacsvault-eviction-webhook
        namespace: {{ quote .Release.Namespace }}
        path: {{ print "/" (trim $webhook.token) | quote }}
        port: 443
{{- end }}
