{{- if .Values.certManager.enabled }}
{{- $certManager := .Values.certManager }}
{{- /* Maps the name of each Secret to the role and the name in its certificate. */}}
{{- $identities := dict "pacsvault-operator" "operator/pacsvault" }}
{{- range $site := (include "pacsvault.topology" . | fromJson).sites }}
  {{- if gt (int $site.nodes) (int $certManager.maxNodesPerSite) }}
    {{- fail (printf "sites.%s.nodes exceeds certManager.maxNodesPerSite; raise that limit in a separate upgrade first" $site.name) }}
  {{- end }}
  {{- range until (int $site.nodes) }}
    {{- $_ := set $identities (printf "pacsvault-node-%s-%d" $site.name .) (printf "node/pacsvault-%s-%d" $site.name .) }}
  {{- end }}
  {{- if $site.gateways }}
    {{- $_ := set $identities (print "pacsvault-gateway-" $site.name) (print "gateway/pacsvault-" $site.name) }}
  {{- end }}
{{- end }}
{{- if .Values.backup.enabled }}
  {{- $_ := set $identities "pacsvault-backup" "backup/pacsvault" }}
{{- end }}
{{- if not $certManager.issuerRef }}
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: pacsvault-ca
  labels:
    {{- include "pacsvault.labels" "pacsvault" | nindent 4 }}
spec:
  ca: {secretName: pacsvault-ca}
{{- end }}
{{- range $secret, $identity := $identities }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $secret }}
  labels:
    {{- include "pacsvault.labels" "pacsvault" | nindent 4 }}
spec:
  secretName: {{ $secret }}
  issuerRef: {{ $certManager.issuerRef | default (dict "name" "pacsvault-ca") | toJson }}
  uris: ["pacsvault://{{ $certManager.clusterId }}/{{ $identity }}"]
  # Renew well before the cluster warns about the expiry.
  duration: 8760h0m0s
  renewBefore: 2160h0m0s
  {{- if hasPrefix "node/" $identity }}
  dnsNames:
    - {{ base $identity }}.pacsvault-peers.{{ $.Release.Namespace }}.svc
    - pacsvault.{{ $.Release.Namespace }}.svc
  usages: [digital signature, server auth, client auth]
  {{- else }}
  usages: [digital signature, client auth]
  {{- end }}
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Always}
{{- end }}
{{- end }}
