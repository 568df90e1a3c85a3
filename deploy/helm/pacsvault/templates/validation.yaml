{{- /* Rejects the combinations of values that the schema cannot express. This file renders no resources. */ -}}
{{- $localSite := .Values.multiCluster.localSite -}}
{{- if and $localSite (not (get .Values.sites $localSite)) -}}
  {{- fail (printf "multiCluster.localSite is %q, which is not listed in sites" $localSite) -}}
{{- end -}}
{{- $hasHybridProfile := false -}}
{{- range $profile := .Values.objectStorage.profiles -}}
  {{- $hasHybridProfile = or $hasHybridProfile (eq (toString ($profile).media) "hybrid") -}}
{{- end -}}
{{- $zones := dict -}}
{{- $coldTierZones := dict -}}
{{- range $name, $site := .Values.sites -}}
  {{- if not $site -}}
    {{- continue -}}
  {{- end -}}
  {{- if and $site.witness (or (ne (int $site.nodes) 1) $site.gateways) -}}
    {{- fail (printf "sites.%s is a witness, so it must have one node and no gateways" $name) -}}
  {{- end -}}
  {{- if $localSite -}}
    {{- if not $site.address -}}
      {{- fail (printf "set sites.%s.address to the address of a host in that site" $name) -}}
    {{- end -}}
    {{- if gt (int $site.nodes) 10 -}}
      {{- fail (printf "sites.%s.nodes must not exceed 10 if each site has its own Kubernetes cluster" $name) -}}
    {{- end -}}
  {{- else if $site.address -}}
    {{- fail "the sites have addresses, so set multiCluster.localSite to the site of this Kubernetes cluster" -}}
  {{- else if not $.Values.singleHost -}}
    {{- if not $site.zone -}}
      {{- fail (printf "set sites.%s.zone to a value of the host label topology.kubernetes.io/zone" $name) -}}
    {{- end -}}
    {{- /* The node of a cold tier shares neither votes nor stripes with the other sites, so it can share a zone with one. */ -}}
    {{- $isColdTier := and $site.objectStore (not $site.witness) (not $hasHybridProfile) -}}
    {{- $usedZones := ternary $coldTierZones $zones (not (empty $isColdTier)) -}}
    {{- with get $usedZones $site.zone -}}
      {{- fail (printf "the sites %s and %s are in the same zone; change one zone, or set one site to null" . $name) -}}
    {{- end -}}
    {{- $_ := set $usedZones $site.zone $name -}}
  {{- end -}}
{{- end -}}
{{- if not (include "pacsvault.topology" . | fromJson).storageNodes -}}
  {{- fail "sites must contain a site that is neither a witness nor an object store" -}}
{{- end -}}
{{- if and .Values.backup.enabled .Values.image.digest (not .Values.backup.image.digest) -}}
  {{- fail "image.digest does not apply to the backup image; also set backup.image.digest" -}}
{{- end -}}
{{- range (include "pacsvault.topology" . | fromJson).sites -}}
  {{- if and $.Values.multiCluster.localSite (not .hasDisks) (include "pacsvault.managesSecrets" $) -}}
    {{- $problem := printf "the controller would need the keyring in the Kubernetes cluster of the site %s" .name -}}
    {{- $option := empty .objectStore | ternary "--witness-sites" "--object-store-sites" -}}
    {{- fail (printf "%s; create its Secrets with `pacsvault security pki secrets %s`, and set secrets.generate=false" $problem $option) -}}
  {{- end -}}
{{- end -}}
