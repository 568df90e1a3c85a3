{{- /* Rejects the object storage values that the schema cannot express. This file renders no resources. */ -}}
{{- $buckets := dict -}}
{{- range $name, $site := .Values.sites -}}
  {{- with ($site).objectStore -}}
    {{- if or (ne (int $site.nodes) 1) $site.gateways -}}
      {{- fail (printf "sites.%s has an object store, so it must have one node and no gateways" $name) -}}
    {{- end -}}
    {{- /* The schema could reject these classes too, but its message would not give the reason. */ -}}
    {{- if has .storageClass (list "GLACIER" "DEEP_ARCHIVE" "ARCHIVE" "COLD_ARCHIVE" "DEEP_COLD_ARCHIVE") -}}
      {{- $problem := printf "sites.%s.objectStore.storageClass is %s, whose objects need a restore request before each read" $name .storageClass -}}
      {{- fail (print $problem "; use a class with immediate access, such as STANDARD_IA or GLACIER_IR") -}}
    {{- end -}}
    {{- $bucket := printf "%s/%s" (trimSuffix "/" .endpoint) .bucket -}}
    {{- with get $buckets $bucket -}}
      {{- fail (printf "the sites %s and %s use the same bucket, so they would fail together; give each site its own bucket" . $name) -}}
    {{- end -}}
    {{- $_ := set $buckets $bucket $name -}}
  {{- end -}}
{{- end -}}
{{- $profiles := .Values.objectStorage.profiles -}}
{{- range $name, $profile := $profiles -}}
  {{- if not $profile -}}
    {{- continue -}}
  {{- end -}}
  {{- $path := print "objectStorage.profiles." $name -}}
  {{- if not $buckets -}}
    {{- fail (printf "%s needs a bucket; add a site with sites.NAME.objectStore" $path) -}}
  {{- end -}}
  {{- if eq $profile.media "hybrid" -}}
    {{- if $profile.acceptSingleProvider -}}
      {{- fail (printf "remove %s.acceptSingleProvider: it applies only to the media object-store" $path) -}}
    {{- end -}}
  {{- else if not $profile.acceptSingleProvider -}}
    {{- if or (eq (len $buckets) 1) (not (contains "site" ($profile.durabilityTarget | default "1 site"))) -}}
      {{- $problem := printf "data with the profile %s would not survive the loss of one bucket" $name -}}
      {{- $remedy := "use two or more object store sites and a durability target that includes a site" -}}
      {{- fail (printf "%s; %s, or set %s.acceptSingleProvider to true" $problem $remedy $path) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- with .Values.objectStorage.packProfile -}}
  {{- if not (get $profiles .) -}}
    {{- fail (printf "objectStorage.packProfile is %q, which is not listed in objectStorage.profiles" .) -}}
  {{- end -}}
{{- end -}}
