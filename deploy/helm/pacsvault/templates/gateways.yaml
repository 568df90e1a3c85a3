{{- $topology := include "pacsvault.topology" . | fromJson }}
{{- $gateway := .Values.gateway }}
{{- $files := dict "pacsvault.io/gateway.toml" (include "pacsvault.gatewayConfig" .) }}
{{- $largestSite := 0 }}
{{- range $index, $site := $topology.gatewaySites }}
{{- $largestSite = max $largestSite $site.gateways }}
{{- $name := print "pacsvault-gateway-" $site.name }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels:
    {{- include "pacsvault.labels" "pacsvault-gateway" | nindent 4 }}
    pacsvault.io/site: {{ quote $site.name }}
spec:
  replicas: {{ $site.gateways }}
  # A pod stops only after its replacement has stayed ready, so a revision that does not start replaces no pod.
  strategy:
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  # Each site waits longer than the previous one, so that old pods remain if a revision fails soon after it starts.
  {{- $minReadySeconds := add 10 (mul $index $.Values.rollout.soakSeconds) }}
  minReadySeconds: {{ $minReadySeconds }}
  progressDeadlineSeconds: {{ add $minReadySeconds 600 }}
  {{- if $.Values.rollout.paused }}
  paused: true
  {{- end }}
  selector:
    matchLabels: {app.kubernetes.io/name: pacsvault-gateway, pacsvault.io/site: {{ quote $site.name }}}
  template:
    metadata:
      {{- include "pacsvault.podMetadata" (dict "name" "pacsvault-gateway" "values" $gateway "site" $site "annotations" $files) | nindent 6 }}
    spec:
      {{- include "pacsvault.podSpec" (dict "root" $ "values" $gateway "site" $site "account" "pacsvault-gateway" "priority" "service") | nindent 6 }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          matchLabelKeys: [pod-template-hash]
          labelSelector:
            matchLabels: {app.kubernetes.io/name: pacsvault-gateway}
      terminationGracePeriodSeconds: {{ add $gateway.shutdownDelaySeconds $gateway.shutdownTimeoutSeconds 15 }}
      containers:
        - name: gateway
          command: [/usr/local/bin/pacsvault-gateway]
          {{- include "pacsvault.container" (dict "root" $ "resources" $gateway.resources) | nindent 10 }}
          env:
            - {name: PACSVAULT_GATEWAY_CONFIG, value: /config/gateway.toml}
            - {name: PACSVAULT_LOG, value: {{ quote $gateway.logFilter }}}
            - {name: PACSVAULT_SITE, value: {{ quote $site.name }}}
            {{- include "pacsvault.clientEnv" (prepend $topology.endpoints $site.endpoint | uniq) | nindent 12 }}
            - {name: PACSVAULT_KEYRING, value: /certificates/keyring.toml}
            {{- include "pacsvault.items" (list $gateway.extraEnv 12) }}
          ports:
            {{- range $portName, $port := include "pacsvault.peerPorts" $ | fromJson }}
            - {name: {{ $portName }}, containerPort: {{ $port }}}
            {{- end }}
            - {name: web, containerPort: 8042}
            - {name: s3, containerPort: 9000}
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
            failureThreshold: 2
          {{- if include "pacsvault.gatewayHasPreStopDelay" $ }}
          lifecycle:
            # Keeps the pod ready while the load balancer removes its host.
            preStop:
              sleep: {seconds: {{ int $gateway.shutdownDelaySeconds }}}
          {{- end }}
          volumeMounts:
            - {name: config, mountPath: /config, readOnly: true}
            - {name: certificates, mountPath: /certificates, readOnly: true}
            {{- if $gateway.web.tokenSecret }}
            - {name: web, mountPath: /web, readOnly: true}
            {{- end }}
            {{- include "pacsvault.items" (list $gateway.extraVolumeMounts 12) }}
      volumes:
        {{- include "pacsvault.configVolume" $files | nindent 8 }}
        {{- include "pacsvault.clientVolume" (dict "root" $ "secret" $name "keyring" "pacsvault-gateway-keyring") | nindent 8 }}
        {{- with $gateway.web.tokenSecret }}
        - name: web
          secret: {secretName: {{ quote . }}, defaultMode: 288}  # 0440
        {{- end }}
        {{- include "pacsvault.items" (list $gateway.extraVolumes 8) }}
{{- end }}
{{- if $topology.gatewaySites }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: pacsvault-gateway
  labels:
    {{- include "pacsvault.labels" "pacsvault-gateway" | nindent 4 }}
spec:
  {{- if gt (len $topology.gatewaySites) 1 }}
  # Gateways cannot leave their zone, so a smaller budget would block the drain of a zone's only host.
  maxUnavailable: {{ $largestSite }}
  {{- else }}
  maxUnavailable: 1
  {{- end }}
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {app.kubernetes.io/name: pacsvault-gateway}
{{- end }}
