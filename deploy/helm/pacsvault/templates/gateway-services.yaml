{{- $service := .Values.gateway.dicomService }}
{{- $supportsZoneRouting := semverCompare ">=1.31.0-0" .Capabilities.KubeVersion.Version }}
{{- $sourceRanges := list }}
{{- range include "pacsvault.peers" . | fromJsonArray }}
  {{- range $range := .source_addresses }}
    {{- if not (contains "/" $range) }}
      {{- $range = print $range (contains ":" $range | ternary "/128" "/32") }}
    {{- end }}
    {{- $sourceRanges = append $sourceRanges $range | uniq }}
  {{- end }}
{{- end }}
{{- $type := $service.type }}
{{- if $sourceRanges }}
  {{- $sourceRanges = $service.loadBalancerSourceRanges | default $sourceRanges }}
{{- else if eq $type "LoadBalancer" }}
  {{- /* Deleting the load balancer would release its address. Admit only a reserved address (RFC 5737) instead. */}}
  {{- $sourceRanges = list "192.0.2.0/32" }}
{{- else }}
  {{- $type = "ClusterIP" }}
{{- end }}
{{- /* The empty name stands for the Service that covers all sites. */}}
{{- $siteNames := list "" }}
{{- if $service.perSite }}
  {{- range (include "pacsvault.topology" . | fromJson).gatewaySites }}
    {{- $siteNames = append $siteNames .name }}
  {{- end }}
{{- end }}
{{- range $site := $siteNames }}
---
# The address for modalities. It is closed unless the values list a modality.
apiVersion: v1
kind: Service
metadata:
  name: pacsvault-dicom{{ with $site }}-{{ . }}{{ end }}
  labels:
    {{- include "pacsvault.labels" "pacsvault-gateway" | nindent 4 }}
  {{- with $service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ $type }}
  {{- if ne $type "ClusterIP" }}
  # Preserves the modality's address, and never forwards a connection to another host or zone.
  externalTrafficPolicy: Local
  {{- end }}
  {{- if eq $type "LoadBalancer" }}
  loadBalancerSourceRanges: {{ toJson $sourceRanges }}
  {{- with $service.loadBalancerClass }}
  loadBalancerClass: {{ quote . }}
  {{- end }}
  {{- end }}
  {{- if $supportsZoneRouting }}
  trafficDistribution: PreferClose
  {{- end }}
  selector:
    app.kubernetes.io/name: pacsvault-gateway
    {{- with $site }}
    pacsvault.io/site: {{ quote . }}
    {{- end }}
  ports:
    {{- range $name, $port := include "pacsvault.peerPorts" $ | fromJson }}
    - name: {{ $name }}
      port: {{ $port }}
      targetPort: {{ $name }}
      {{- if and (eq $name "dicom") (ne $type "ClusterIP") $service.nodePort (not $site) }}
      nodePort: {{ $service.nodePort }}
      {{- end }}
    {{- end }}
{{- end }}
{{- range $name, $port := dict "web" 8042 "s3" 9000 }}
{{- $endpoint := get $.Values.gateway $name }}
---
apiVersion: v1
kind: Service
metadata:
  name: pacsvault-{{ $name }}
  labels:
    {{- include "pacsvault.labels" "pacsvault-gateway" | nindent 4 }}
spec:
  {{- if $supportsZoneRouting }}
  trafficDistribution: PreferClose
  {{- end }}
  selector: {app.kubernetes.io/name: pacsvault-gateway}
  ports:
    - {name: {{ $name }}, port: {{ $port }}, targetPort: {{ $name }}}
{{- if $endpoint.ingress.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: pacsvault-{{ $name }}
  labels:
    {{- include "pacsvault.labels" "pacsvault-gateway" | nindent 4 }}
  {{- with $endpoint.ingress.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- with $endpoint.ingress.className }}
  ingressClassName: {{ quote . }}
  {{- end }}
  tls:
    - hosts: [{{ quote $endpoint.ingress.host }}]
      {{- with $endpoint.ingress.tlsSecret }}
      secretName: {{ quote . }}
      {{- end }}
  rules:
    - host: {{ quote $endpoint.ingress.host }}
      http:
        paths:
          - path: /
            pathType: Prefix
            backend:
              service:
                name: pacsvault-{{ $name }}
                port: {number: {{ $port }}}
{{- end }}
{{- if $endpoint.httpRoute.enabled }}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata:
  name: pacsvault-{{ $name }}
  labels:
    {{- include "pacsvault.labels" "pacsvault-gateway" | nindent 4 }}
spec:
  parentRefs:
    {{- toYaml $endpoint.httpRoute.parentRefs | nindent 4 }}
  hostnames: [{{ quote $endpoint.httpRoute.host }}]
  rules:
    - backendRefs:
        - {name: pacsvault-{{ $name }}, port: {{ $port }}}
{{- end }}
{{- end }}
