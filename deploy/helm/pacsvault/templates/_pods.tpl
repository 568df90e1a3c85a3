{{/* The parts that all pods share. The argument `values` is the section of the values for one workload. */}}

{{/* Returns the labels of the workload with this name. They omit the chart's version, which would restart the pods. */}}
{{- define "pacsvault.labels" -}}
app.kubernetes.io/name: {{ . }}
app.kubernetes.io/part-of: pacsvault
{{- end -}}

{{/* Returns the metadata of a pod. Arguments: name, values, and optionally site, labels and annotations. */}}
{{- define "pacsvault.podMetadata" -}}
{{- $labels := include "pacsvault.labels" .name | fromYaml -}}
{{- with .site -}}
  {{- $_ := set $labels "pacsvault.io/site" .name -}}
{{- end -}}
labels:
  {{- merge $labels (.labels | default dict) (.values.podLabels | default dict) | toYaml | nindent 2 }}
{{- with merge dict (.annotations | default dict) (.values.podAnnotations | default dict) }}
annotations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{/* Returns the common fields of a pod. Arguments: root, values, account, and optionally site, priority and affinity. */}}
{{- define "pacsvault.podSpec" -}}
serviceAccountName: {{ .account }}
automountServiceAccountToken: {{ eq .account "pacsvault-controller" }}
enableServiceLinks: false
{{- $prefix := include "pacsvault.priorityPrefix" .root }}
{{- if and .priority $prefix }}
priorityClassName: {{ $prefix }}-{{ .priority }}
{{- end }}
securityContext:
  runAsNonRoot: true
  {{- if not .root.Values.openShift }}
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  {{- end }}
  {{- /* A recursive ownership check of a full volume is slow. */}}
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
dnsConfig:
  options:
    - {name: timeout, value: "1"}
    - {name: attempts, value: "2"}
{{- with .root.Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- with merge dict ((.site).nodeSelector | default dict) (.values.nodeSelector | default dict) }}
nodeSelector:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- $affinity := .affinity | default dict }}
{{- $keylessZones := include "pacsvault.keylessZones" .root | fromJsonArray }}
{{- if and $keylessZones (not .site) }}
  {{- /* A pod without a site could run on any host, and would bring its keys to a witness or a provider. */}}
  {{- $expression := dict "key" "topology.kubernetes.io/zone" "operator" "NotIn" "values" $keylessZones }}
  {{- $required := dict "nodeSelectorTerms" (list (dict "matchExpressions" (list $expression))) }}
  {{- $_ := set $affinity "nodeAffinity" (dict "requiredDuringSchedulingIgnoredDuringExecution" $required) }}
{{- end }}
{{- with $affinity }}
affinity:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- if or .priority .values.tolerations }}
tolerations:
  {{- range list "not-ready" "unreachable" }}
  {{- if eq $.priority "service" }}
  {{- /* Replace a stateless pod on a failed host sooner than after the default of five minutes. */}}
  - {key: node.kubernetes.io/{{ . }}, operator: Exists, effect: NoExecute, tolerationSeconds: 60}
  {{- else if eq $.priority "node" }}
  {{- /* Evicting a node from an unreachable host does not replace it, but restarts it when the host returns. */}}
  - {key: node.kubernetes.io/{{ . }}, operator: Exists, effect: NoExecute}
  {{- end }}
  {{- end }}
  {{- include "pacsvault.items" (list .values.tolerations 2) }}
{{- end }}
{{- end -}}

{{/* PriorityClasses are not namespaced, so their default names contain the namespace. */}}
{{- define "pacsvault.priorityPrefix" -}}
  {{- if .Values.priorityClasses.prefix -}}
    {{- .Values.priorityClasses.prefix -}}
  {{- else if .Values.priorityClasses.create -}}
    pacsvault-{{ .Release.Namespace }}
  {{- end -}}
{{- end -}}

{{/* Returns the common fields of a container. Arguments: root, resources, and optionally image. */}}
{{- define "pacsvault.container" -}}
{{- $image := .image | default .root.Values.image -}}
image: "{{ $image.repository }}:{{ $image.tag | default .root.Chart.AppVersion }}{{ with $image.digest }}@{{ . }}{{ end }}"
imagePullPolicy: {{ .root.Values.image.pullPolicy }}
resources:
  {{- toYaml .resources | nindent 2 }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
terminationMessagePolicy: FallbackToLogsOnError
{{- end -}}

{{/* Returns the variables that contain the seed addresses. The argument is the list of addresses. */}}
{{- define "pacsvault.endpointsEnv" -}}
- name: PACSVAULT_NAMESPACE
  valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
- name: PACSVAULT_ENDPOINTS
  value: {{ join "," . | quote }}
{{- end -}}

{{/* Returns the variables with which a client connects. The argument is the list of seed addresses. */}}
{{- define "pacsvault.clientEnv" -}}
{{ include "pacsvault.endpointsEnv" . }}
- {name: PACSVAULT_CA, value: /certificates/ca.pem}
- {name: PACSVAULT_CERT, value: /certificates/cert.pem}
- {name: PACSVAULT_KEY, value: /certificates/key.pem}
{{- end -}}

{{/*
Returns the volume with a client's credentials. Arguments: root, secret, and optionally keyring, which is the Secret
that contains the keyring if cert-manager issues the certificate.
*/}}
{{- define "pacsvault.clientVolume" -}}
- name: certificates
  projected:
    defaultMode: 288  # 0440
    sources:
      - secret:
          name: {{ .secret }}
      {{- if .root.Values.certManager.enabled }}
          items:
            - {key: ca.crt, path: ca.pem}
            - {key: tls.crt, path: cert.pem}
            - {key: tls.key, path: key.pem}
      {{- with .keyring }}
      - secret: {name: {{ . }}}
      {{- end }}
      {{- end }}
{{- end -}}

{{/* Returns a volume that contains the file NAME for each annotation pacsvault.io/NAME in the argument. */}}
{{- define "pacsvault.configVolume" -}}
- name: config
  downwardAPI:
    items:
      {{- range keys . | sortAlpha }}
      - path: {{ base . }}
        fieldRef: {apiVersion: v1, fieldPath: "metadata.annotations['{{ . }}']"}
      {{- end }}
{{- end -}}

{{/* Continues a YAML list or map. The arguments are the additional items, which can be absent, and the indentation. */}}
{{- define "pacsvault.items" -}}
  {{- with first . -}}
    {{- toYaml . | nindent (last $) -}}
  {{- end -}}
{{- end -}}
