{{/*
The configuration files. Each is stored in an annotation of the pod template instead of a ConfigMap, so that it belongs
to a revision: a pod that is recreated at the previous revision receives the previous configuration.
*/}}

{{/* Returns node.toml. Arguments: root, site. */}}
{{- define "pacsvault.nodeConfig" -}}
  {{- $values := .root.Values -}}
  {{- $volumes := list -}}
  {{- $roles := list "witness" -}}
  {{- $extra := omit $values.node.config "site_cache" "keyring" -}}
  {{- if .site.objectStore -}}
    {{- $roles = not .site.witness | ternary (list "object-store") (list "object-store" "voter") -}}
  {{- else if .site.hasDisks -}}
    {{- $roles = list "storage" "voter" -}}
    {{- $extra = $values.node.config -}}
    {{- range until (int $values.node.storage.volumes.count) -}}
      {{- $path := printf "/volumes/%d" (add1 .) -}}
      {{- $volumes = append $volumes (set (pick $values.node.storage.volumes "capacity") "path" $path) -}}
    {{- end -}}
  {{- end -}}
  {{- $config := dict
    "name" "${PACSVAULT_NODE}"
    "site" "${PACSVAULT_SITE}"
    "roles" $roles
    "data_dir" "/data"
    "listen" (print $values.listenAddress ":7400")
    "ops_listen" (print $values.listenAddress ":9400")
    "advertise" "${PACSVAULT_ADVERTISE}"
    "join" "${PACSVAULT_ENDPOINTS}"
    "tls" (dict "ca" "${PACSVAULT_CA}" "cert" "${PACSVAULT_CERT}" "key" "${PACSVAULT_KEY}")
    "volumes" $volumes -}}
  {{- if .site.objectStore -}}
    {{- $_ := set $config "object_store" (include "pacsvault.objectStoreConfig" .site | fromJson) -}}
  {{- end -}}
  {{- include "pacsvault.addSettings" (dict "config" $config "extra" $extra "path" "node.config") -}}
  {{- include "pacsvault.toml" $config -}}
{{- end -}}

{{/*
Returns "true" if the gateway pods wait in a preStop hook. A pod remains ready during the hook, so kube-proxy keeps
forwarding connections to it. During the gateway's own shutdown_delay, the readiness probe fails and forwarding stops.
The chart therefore uses that setting only for Kubernetes 1.28 and 1.29, which do not enable the sleep action by default.
*/}}
{{- define "pacsvault.gatewayHasPreStopDelay" -}}
  {{- if and .Values.gateway.shutdownDelaySeconds (semverCompare ">=1.30.0-0" .Capabilities.KubeVersion.Version) -}}
    true
  {{- end -}}
{{- end -}}

{{/* Returns gateway.toml. */}}
{{- define "pacsvault.gatewayConfig" -}}
  {{- $gateway := .Values.gateway -}}
  {{- $address := .Values.listenAddress -}}
  {{- $config := dict
    "ops_listen" (print $address ":9400")
    "shutdown_delay" (printf "%ds" (int (ternary $gateway.shutdownDelaySeconds 0 (empty (include "pacsvault.gatewayHasPreStopDelay" .)))))
    "shutdown_timeout" (printf "%ds" (int $gateway.shutdownTimeoutSeconds))
    "cluster" (dict "tenant" $gateway.defaultTenant)
    "dicom" (dict "listen" (print $address ":11112"))
    "web" (dict "listen" (print $address ":8042"))
    "s3" (dict "listen" (print $address ":9000")) -}}
  {{- if $gateway.web.tokenSecret -}}
    {{- $_ := set $config.web "token_file" "/web/token" -}}
  {{- end -}}
  {{- include "pacsvault.addSettings" (dict "config" $config "extra" $gateway.config "path" "gateway.config") -}}
  {{- include "pacsvault.toml" $config -}}
{{- end -}}

{{/* Returns the modalities as a JSON array of peer records. */}}
{{- define "pacsvault.peers" -}}
  {{- $peers := list -}}
  {{- range $title, $modality := .Values.modalities -}}
    {{- if $modality -}}
      {{- $peer := dict
        "ae_title" $title
        "source_addresses" $modality.sourceAddresses
        "allow" (dig "allow" (list "store" "commit") $modality)
        "tenant" ($modality.tenant | default $.Values.gateway.defaultTenant) -}}
      {{- with $modality.address -}}
        {{- $_ := set $peer "address" . -}}
      {{- end -}}
      {{- $path := printf "modalities.%s.config" $title -}}
      {{- include "pacsvault.addSettings" (dict "config" $peer "extra" $modality.config "path" $path) -}}
      {{- $peers = append $peers $peer -}}
    {{- end -}}
  {{- end -}}
  {{- toJson $peers -}}
{{- end -}}

{{/* Returns the gateway's DIMSE and HL7 ports by name, as JSON. */}}
{{- define "pacsvault.peerPorts" -}}
  {{- $config := .Values.gateway.config -}}
  {{- $ports := dict "dicom" 11112 -}}
  {{- $listeners := dict
    "dicom-tls" ($config.dicom).listen_tls
    "hl7" ($config.hl7).listen
    "hl7-tls" ($config.hl7).listen_tls -}}
  {{- range $name, $address := $listeners -}}
    {{- if $address -}}
      {{- $_ := set $ports $name (splitList ":" $address | last | int) -}}
    {{- end -}}
  {{- end -}}
  {{- toJson $ports -}}
{{- end -}}

{{/* Returns the cluster configuration, as JSON. */}}
{{- define "pacsvault.clusterConfig" -}}
  {{- $config := dict "dicom" (dict "ae_title" .Values.gateway.aeTitle) "peers" dict -}}
  {{- range include "pacsvault.peers" . | fromJsonArray -}}
    {{- $_ := set $config.peers .ae_title (omit . "ae_title") -}}
  {{- end -}}
  {{- include "pacsvault.addSettings" (dict "config" $config "extra" .Values.cluster.config "path" "cluster.config") -}}
  {{- toJson $config -}}
{{- end -}}

{{/* Returns controller.toml. */}}
{{- define "pacsvault.controllerConfig" -}}
  {{- $topology := include "pacsvault.topology" . | fromJson -}}
  {{- $access := include "pacsvault.access" . | fromJson -}}
  {{- $sites := list -}}
  {{- range $topology.sites -}}
    {{- $site := dict "name" .name "nodes" .nodes "gateway" (not (empty .gateways)) -}}
    {{- if .objectStore -}}
      {{- $_ := set $site "object_store" true -}}
    {{- else if .witness -}}
      {{- $_ := set $site "witness" true -}}
    {{- end -}}
    {{- $sites = append $sites $site -}}
  {{- end -}}
  {{- $config := dict "revision" (include "pacsvault.revision" .) "sites" $sites "grants" $access.grants -}}
  {{- $_ := set $config "cluster_config" (dict
    "manager" (print "helm-" .Values.multiCluster.localSite | trimSuffix "-")
    "document" (include "pacsvault.clusterConfig" .)) -}}
  {{- if include "pacsvault.managesSecrets" . -}}
    {{- $_ := set $config "secrets" (dict
      "generate_keys" (and .Values.secrets.generateKeys $topology.hasFirstSite)
      "gateway_tenants" $access.tenants
      "backup" .Values.backup.enabled) -}}
  {{- end -}}
  {{- if $topology.hasFirstSite -}}
    {{- $_ := set $config "object_storage" (include "pacsvault.objectStorageConfig" . | fromJson) -}}
  {{- end -}}
  {{- if and .Values.cluster.initialize $topology.hasFirstSite -}}
    {{- $_ := set $config "init" (dict
      "sites" $topology.storageNodes
      "witness" $topology.hasWitness
      "allow_write_outage" .Values.cluster.allowWriteOutage) -}}
  {{- end -}}
  {{- include "pacsvault.toml" $config -}}
{{- end -}}

{{/* Returns the grants that the values imply and the tenants of the gateways, as JSON. */}}
{{- define "pacsvault.access" -}}
  {{- $grants := list -}}
  {{- $gatewayRoles := dict -}}
  {{- range append .Values.gateway.tenants .Values.gateway.defaultTenant -}}
    {{- $_ := set $gatewayRoles . list -}}
  {{- end -}}
  {{- range include "pacsvault.peers" . | fromJsonArray -}}
    {{- $roles := list -}}
    {{- if or (has "reject" .allow) (has "update" .allow) (has "merge" .allow) -}}
      {{- $roles = list "reconciler" -}}
    {{- end -}}
    {{- $_ := set $gatewayRoles .tenant (concat (dig .tenant list $gatewayRoles) $roles) -}}
  {{- end -}}
  {{- range $site := (include "pacsvault.topology" . | fromJson).gatewaySites -}}
    {{- $subject := print "gateway/pacsvault-" $site.name -}}
    {{- range $tenant, $peerRoles := $gatewayRoles -}}
      {{- $roles := concat (list "reader" "writer") $peerRoles | uniq -}}
      {{- $grants = append $grants (dict "subject" $subject "tenant" $tenant "roles" $roles) -}}
    {{- end -}}
  {{- end -}}
  {{- if .Values.backup.enabled -}}
    {{- $grants = append $grants (dict "subject" "backup/pacsvault" "tenant" "*" "roles" (list "backup")) -}}
  {{- end -}}
  {{- if .Values.evictionWebhook.enabled -}}
    {{- $grants = append $grants (dict "subject" "operator/evictor" "tenant" "*" "roles" (list "evictor")) -}}
  {{- end -}}
  {{- range .Values.cluster.grants -}}
    {{- $grants = append $grants (merge (deepCopy .) (dict "tenant" $.Values.gateway.defaultTenant)) -}}
  {{- end -}}
  {{- dict "grants" $grants "tenants" (keys $gatewayRoles | sortAlpha) | toJson -}}
{{- end -}}

{{/* Adds the settings in `extra` to `config`, and fails if one is already set. `path` names them in the message. */}}
{{- define "pacsvault.addSettings" -}}
  {{- range $key, $value := .extra -}}
    {{- $path := print $.path "." $key -}}
    {{- $existing := get $.config $key -}}
    {{- if kindIs "invalid" $value -}}
      {{- continue -}}
    {{- else if not (hasKey $.config $key) -}}
      {{- $_ := set $.config $key $value -}}
    {{- else if and (kindIs "map" $existing) (kindIs "map" $value) -}}
      {{- include "pacsvault.addSettings" (dict "config" $existing "extra" $value "path" $path) -}}
    {{- else -}}
      {{- fail (printf "remove %s: the chart derives this setting from its other values" $path) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
