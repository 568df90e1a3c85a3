{{/* Object store sites. Each has one node, which stores its shards in a provider bucket instead of on disks. */}}

{{/* Returns the table [object_store] of node.toml, as JSON. The argument is the site. */}}
{{- define "pacsvault.objectStoreConfig" -}}
  {{- $store := .objectStore -}}
  {{- $config := pick $store "endpoint" "bucket" "region" "prefix" -}}
  {{- $_ := set $config "key_file" "/certificates/object-store.key" -}}
  {{- with $store.storageClass -}}
    {{- $_ := set $config "storage_class" . -}}
  {{- end -}}
  {{- if $store.credentialsSecret -}}
    {{- $_ := set $config "access_key_id_file" "/object-store/access-key-id" -}}
    {{- $_ = set $config "secret_access_key_file" "/object-store/secret-access-key" -}}
  {{- end -}}
  {{- $sizes := dict
    "capacity" $store.capacity
    "scrub_egress_per_day" $store.scrubEgressPerDay
    "repair_egress_per_day" $store.repairEgressPerDay -}}
  {{- range $key, $size := $sizes -}}
    {{- if $size -}}
      {{- $_ := set $config $key (include "pacsvault.bytes" $size | int64) -}}
    {{- end -}}
  {{- end -}}
  {{- $path := printf "sites.%s.objectStore.config" .name -}}
  {{- include "pacsvault.addSettings" (dict "config" $config "extra" $store.config "path" $path) -}}
  {{- toJson $config -}}
{{- end -}}

{{/* Converts a size such as 100TB or 90GiB to a number of bytes. */}}
{{- define "pacsvault.bytes" -}}
  {{- $unit := regexFind "[A-Za-z]+$" . -}}
  {{- $bytes := trimSuffix $unit . | atoi -}}
  {{- $base := contains "i" $unit | ternary 1024 1000 -}}
  {{- range until (get (dict "M" 2 "G" 3 "T" 4 "P" 5) (substr 0 1 $unit)) -}}
    {{- $bytes = mul $bytes $base -}}
  {{- end -}}
  {{- $bytes -}}
{{- end -}}

{{/* Returns the service account of a site's nodes. Only an object store node may assume the identity for its bucket. */}}
{{- define "pacsvault.nodeAccount" -}}
  {{- if .objectStore -}}
    pacsvault-object-store-{{ .name }}
  {{- else -}}
    pacsvault
  {{- end -}}
{{- end -}}

{{/* Returns the zones that contain only witnesses and object store sites, as JSON. Their hosts must not get the keyring. */}}
{{- define "pacsvault.keylessZones" -}}
  {{- $zones := list -}}
  {{- $otherZones := list -}}
  {{- range (include "pacsvault.topology" . | fromJson).sites -}}
    {{- $zone := get .nodeSelector "topology.kubernetes.io/zone" -}}
    {{- if and (not .hasDisks) $zone -}}
      {{- $zones = append $zones $zone | uniq -}}
    {{- else -}}
      {{- $otherZones = append $otherZones $zone -}}
    {{- end -}}
  {{- end -}}
  {{- range $otherZones -}}
    {{- $zones = without $zones . -}}
  {{- end -}}
  {{- toJson $zones -}}
{{- end -}}

{{/* Returns the default egress rules of an object store node, as JSON. The argument is the value objectStore. */}}
{{- define "pacsvault.objectStoreEgress" -}}
  {{- $port := hasPrefix "https:" .endpoint | ternary 443 80 -}}
  {{- with regexFind ":[0-9]+$" (urlParse .endpoint).host -}}
    {{- $port = trimPrefix ":" . | atoi -}}
  {{- end -}}
  {{- $ports := list (dict "port" $port "protocol" "TCP") -}}
  {{- if not .credentialsSecret -}}
    {{- /* Workload identity needs the provider's token service. */ -}}
    {{- $ports = append $ports (dict "port" 443 "protocol" "TCP") | uniq -}}
  {{- end -}}
  {{- list (dict "ports" $ports) | toJson -}}
{{- end -}}

{{/* Returns the table [object_storage] of controller.toml, as JSON. */}}
{{- define "pacsvault.objectStorageConfig" -}}
  {{- $profiles := list -}}
  {{- range $name, $values := .Values.objectStorage.profiles -}}
    {{- if $values -}}
      {{- $profile := dict "name" $name "code" $values.code "media" $values.media "durability_target" "1 site" -}}
      {{- if $values.acceptSingleProvider -}}
        {{- $_ := set $profile "media" "single-provider" -}}
        {{- $_ = set $profile "durability_target" "none" -}}
      {{- end -}}
      {{- with $values.durabilityTarget -}}
        {{- $_ := set $profile "durability_target" . -}}
      {{- end -}}
      {{- $profiles = append $profiles $profile -}}
    {{- end -}}
  {{- end -}}
  {{- $config := dict -}}
  {{- with $profiles -}}
    {{- $_ := set $config "profiles" . -}}
  {{- end -}}
  {{- with .Values.objectStorage.packProfile -}}
    {{- $_ := set $config "pack_profile" . -}}
  {{- end -}}
  {{- toJson $config -}}
{{- end -}}
