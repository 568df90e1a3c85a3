{{- if .Values.certManager.enabled }}
{{- $certManager := .Values.certManager }}
{{- /* Maps the name of each Secret to the role and the name in its certificate. */}}
{{- $identities := dict "pacsvault-operator" "operator/pacsvault" }}
{{- range $site := (include "pacsvault.topology" . | fromJson).gatewaySites }}
  {{- $_ := set $identities (print "pacsvault-gateway-" $site.name) (print "gateway/pacsvault-" $site.name) }}
{{- end }}
{{- if .Values.evictionWebhook.enabled }}
  {{- $_ := set $identities "pacsvault-evictor" "operator/evictor" }}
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
  usages: [digital signature, client auth]
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Always}
{{- end }}
{{- end }}
