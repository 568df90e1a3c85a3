{{- $topology := include "pacsvault.topology" . | fromJson }}
{{- $controller := .Values.controller }}
{{- $container := include "pacsvault.container" (dict "root" . "resources" $controller.resources) }}
{{- $managesSecrets := include "pacsvault.managesSecrets" . }}
{{- $files := dict "pacsvault.io/controller.toml" (include "pacsvault.controllerConfig" .) }}
{{- /* Maps each configuration that must be checked to the program that reads it. */}}
{{- $checks := dict }}
{{- range $topology.sites }}
  {{- $name := not .witness | ternary "node" "witness" }}
  {{- if .objectStore }}
    {{- $name = print "object-store-" .name }}
  {{- end }}
  {{- $config := include "pacsvault.nodeConfig" (dict "root" $ "site" .) }}
  {{- $_ := set $files (printf "pacsvault.io/%s.toml" $name) $config }}
  {{- $_ = set $checks $name "node" }}
{{- end }}
{{- if $topology.gatewaySites }}
  {{- $_ := set $files "pacsvault.io/gateway.toml" (include "pacsvault.gatewayConfig" .) }}
  {{- $_ = set $checks "gateway" "gateway" }}
{{- end }}
{{- $annotations := merge (dict "kubectl.kubernetes.io/default-container" "controller") $files }}
# Creates the Secrets, initializes the cluster and updates the nodes. It is not involved in storing or reading data.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: pacsvault-controller
  labels:
    {{- include "pacsvault.labels" "pacsvault-controller" | nindent 4 }}
spec:
  replicas: 1
  # A new pod becomes ready when it has updated all nodes. The previous pod keeps running until then.
  strategy:
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  progressDeadlineSeconds: 86400
  selector:
    matchLabels: {app.kubernetes.io/name: pacsvault-controller}
  template:
    metadata:
      {{- include "pacsvault.podMetadata" (dict "name" "pacsvault-controller" "values" $controller "annotations" $annotations) | nindent 6 }}
    spec:
      {{- include "pacsvault.podSpec" (dict "root" . "values" $controller "account" "pacsvault-controller" "priority" "service") | nindent 6 }}
      # If a program does not start or rejects its configuration, this controller never runs and updates no node.
      initContainers:
        {{- range $name, $program := $checks }}
        - name: check-{{ $name }}
          command: [/usr/local/bin/pacsvault-{{ $program }}, --check-config, --config, /config/{{ $name }}.toml]
          {{- $container | nindent 10 }}
          env:
            {{- include "pacsvault.clientEnv" $topology.endpoints | nindent 12 }}
            - {name: PACSVAULT_SITE, value: {{ quote (first $topology.sites).name }}}
            {{- if eq $program "node" }}
            - {name: PACSVAULT_NODE, value: example}
            - {name: PACSVAULT_ADVERTISE, value: "example:7400"}
            {{- end }}
            {{- include "pacsvault.items" (list (get $.Values $program).extraEnv 12) }}
          volumeMounts:
            - {name: config, mountPath: /config, readOnly: true}
        {{- end }}
      containers:
        - name: controller
          command: [/usr/local/bin/pacsvault, cluster, kubernetes, controller, /config/controller.toml]
          {{- $container | nindent 10 }}
          workingDir: /tmp
          env:
            {{- include "pacsvault.clientEnv" $topology.endpoints | nindent 12 }}
            {{- include "pacsvault.items" (list $controller.extraEnv 12) }}
          ports:
            - {name: ops, containerPort: 9400}
          startupProbe:
            httpGet: {path: /livez, port: ops}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 150
          livenessProbe:
            httpGet: {path: /livez, port: ops}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: ops}
            periodSeconds: 2
            timeoutSeconds: 3
          volumeMounts:
            - {name: config, mountPath: /config, readOnly: true}
            - {name: certificates, mountPath: /certificates}
            - {name: tmp, mountPath: /tmp}
            {{- include "pacsvault.items" (list $controller.extraVolumeMounts 12) }}
      volumes:
        {{- include "pacsvault.configVolume" $files | nindent 8 }}
        {{- if $managesSecrets }}
        - name: certificates
          emptyDir: {medium: Memory, sizeLimit: 16Mi}
        {{- else }}
        {{- include "pacsvault.clientVolume" (dict "root" . "secret" "pacsvault-operator") | nindent 8 }}
        {{- end }}
        # Keys must not be written to the host's disk.
        - name: tmp
          emptyDir: {medium: Memory, sizeLimit: 128Mi}
        {{- include "pacsvault.items" (list $controller.extraVolumes 8) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: pacsvault-controller
  labels:
    {{- include "pacsvault.labels" "pacsvault-controller" | nindent 4 }}
rules:
  - apiGroups: [apps]
    resources: [statefulsets]
    verbs: [get, list]
  - apiGroups: [apps]
    resources: [statefulsets/status]
    verbs: [patch]
    resourceNames:
      {{- range $topology.sites }}
      - pacsvault-{{ .name }}
      {{- end }}
  - apiGroups: [""]
    resources: [pods]
    verbs: [list]
  - apiGroups: [""]
    resources: [pods]
    verbs: [delete]
    resourceNames:
      {{- range $site := $topology.sites }}
      {{- range until (int $site.nodes) }}
      - pacsvault-{{ $site.name }}-{{ . }}
      {{- end }}
      {{- end }}
  # Kubernetes cannot restrict the verb "create" to certain names.
  - apiGroups: [""]
    resources: [configmaps]
    verbs: [create]
  - apiGroups: [""]
    resources: [configmaps]
    verbs: [get, update, patch]
    resourceNames: [pacsvault-state, pacsvault-rollout]
  {{- if $managesSecrets }}
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    verbs: [get]
  - apiGroups: [""]
    resources: [secrets]
    verbs: [create]
  # List only Secrets that exist. An unused name could be created as a service account token and then read.
  - apiGroups: [""]
    resources: [secrets]
    verbs: [get, update]
    resourceNames:
      - pacsvault-keys
      - pacsvault-nodes
      {{- range $topology.sites }}
      {{- if not .hasDisks }}
      - pacsvault-nodes-{{ .name }}
      {{- end }}
      {{- end }}
      - pacsvault-evictor
      - pacsvault-operator
      {{- if .Values.backup.enabled }}
      - pacsvault-backup
      {{- end }}
      {{- range $topology.gatewaySites }}
      - pacsvault-gateway-{{ .name }}
      {{- end }}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: pacsvault-controller
  labels:
    {{- include "pacsvault.labels" "pacsvault-controller" | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: pacsvault-controller}
# A service account without a namespace is in the namespace of the binding.
subjects:
  - {kind: ServiceAccount, name: pacsvault-controller}
