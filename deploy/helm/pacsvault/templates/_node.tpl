{{/* Returns a hash of the pod templates of all nodes. The controller rolls out only the revision that it belongs to. */}}
{{- define "pacsvault.revision" -}}
  {{- $templates := list -}}
  {{- range (include "pacsvault.topology" . | fromJson).sites -}}
    {{- $templates = append $templates (include "pacsvault.nodeTemplate" (dict "root" $ "site" .) | fromYaml) -}}
  {{- end -}}
  {{- toJson $templates | sha256sum | trunc 16 -}}
{{- end -}}

{{/*
Returns the pod template of a site's nodes. Arguments: root, site.
Every change restarts the nodes, so the template must not depend on the replica counts or the modalities.
*/}}
{{- define "pacsvault.nodeTemplate" -}}
{{- $values := .root.Values -}}
{{- $node := $values.node -}}
{{- $config := include "pacsvault.nodeConfig" . -}}
{{- $files := dict "pacsvault.io/node.toml" $config -}}
{{- $annotations := merge (dict "kubectl.kubernetes.io/default-container" "node") $files -}}
{{- $resources := ternary $node.resources $values.witness.resources (not .site.witness) -}}
{{- $account := include "pacsvault.nodeAccount" .site -}}
{{- $credentialsSecret := (.site.objectStore).credentialsSecret -}}
{{- $labels := .site.hasDisks | ternary (dict "pacsvault.io/serves-clients" "true") dict -}}
metadata:
  {{- include "pacsvault.podMetadata" (dict "name" "pacsvault" "values" $node "site" .site "labels" $labels "annotations" $annotations) | nindent 2 }}
spec:
  {{- include "pacsvault.podSpec" (dict "root" .root "values" $node "site" .site "account" $account "priority" "node") | nindent 2 }}
  {{- if not $values.singleHost }}
  affinity:
    podAntiAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        - topologyKey: kubernetes.io/hostname
          labelSelector:
            matchLabels: {app.kubernetes.io/name: pacsvault}
  {{- end }}
  # Must exceed the preStop timeout plus 20 seconds for shutdown.
  terminationGracePeriodSeconds: 90
  initContainers:
    - name: create-key
      command: [/usr/local/bin/pacsvault, cluster, kubernetes, create-key, $(PACSVAULT_NODE)]
      args:
        - $(PACSVAULT_NODE).pacsvault-peers.$(PACSVAULT_NAMESPACE).svc
        - pacsvault.$(PACSVAULT_NAMESPACE).svc
        - localhost
      {{- include "pacsvault.container" (dict "root" .root "resources" $resources) | nindent 6 }}
      env:
        {{- include "pacsvault.nodeIdentityEnv" .root | nindent 8 }}
      volumeMounts:
        - {name: certificates, mountPath: /certificates, readOnly: true}
        - {name: data, mountPath: /data}
  containers:
    - name: node
      command: [/usr/local/bin/pacsvault-node]
      {{- include "pacsvault.container" (dict "root" .root "resources" $resources) | nindent 6 }}
      workingDir: /tmp
      env:
        - {name: PACSVAULT_NODE_CONFIG, value: /config/node.toml}
        - {name: PACSVAULT_LOG, value: {{ quote $node.logFilter }}}
        - {name: PACSVAULT_SITE, value: {{ quote .site.name }}}
        {{- include "pacsvault.nodeIdentityEnv" .root | nindent 8 }}
        {{- if $values.multiCluster.localSite }}
        - name: PACSVAULT_HOST_IP
          valueFrom: {fieldRef: {fieldPath: status.hostIP}}
        - name: PACSVAULT_INDEX
          valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}
        # The index of the pod is the last digit of its node port.
        - name: PACSVAULT_ADVERTISE
          value: "$(PACSVAULT_HOST_IP):{{ div $values.multiCluster.firstNodePort 10 }}$(PACSVAULT_INDEX)"
        {{- else }}
        - {name: PACSVAULT_ADVERTISE, value: "$(PACSVAULT_NODE).pacsvault-peers.$(PACSVAULT_NAMESPACE).svc:7400"}
        {{- end }}
        {{- include "pacsvault.items" (list $node.extraEnv 8) }}
      ports:
        - {name: grpc, containerPort: 7400}
        - {name: ops, containerPort: 9400}
      # A node with millions of shards starts slowly, so allow two hours.
      startupProbe:
        httpGet: {path: /startupz, port: ops}
        periodSeconds: 2
        timeoutSeconds: 2
        failureThreshold: 3600
      livenessProbe:
        httpGet: {path: /livez, port: ops}
        timeoutSeconds: 5
        failureThreshold: 6
        # Do not wait for the preStop hook of an unresponsive node.
        terminationGracePeriodSeconds: 30
      readinessProbe:
        httpGet: {path: /readyz, port: ops}
        periodSeconds: 5
        timeoutSeconds: 3
      lifecycle:
        # Requests the disruption lease, which also covers the nodes in other Kubernetes clusters.
        preStop:
          exec:
            command: [/usr/local/bin/pacsvault-node, --ok-to-stop, --allow-unavoidable-outage, --timeout, 60s]
      volumeMounts:
        - {name: config, mountPath: /config, readOnly: true}
        - {name: certificates, mountPath: /certificates, readOnly: true}
        - {name: tmp, mountPath: /tmp}
        - {name: data, mountPath: /data}
        {{- if $credentialsSecret }}
        - {name: object-store, mountPath: /object-store, readOnly: true}
        {{- end }}
        {{- if .site.hasDisks }}
        {{- range until (int $node.storage.volumes.count) }}
        - {name: volume-{{ add1 . }}, mountPath: /volumes/{{ add1 . }}}
        {{- end }}
        {{- end }}
        {{- include "pacsvault.items" (list $node.extraVolumeMounts 8) }}
  volumes:
    {{- include "pacsvault.configVolume" $files | nindent 4 }}
    - name: certificates
      projected:
        defaultMode: 288  # 0440
        sources:
          {{- /* A host can read the whole of every Secret that its pods use, so a node without disks shares none. */}}
          - secret: {name: pacsvault-nodes{{ if not .site.hasDisks }}-{{ .site.name }}{{ end }}}
    {{- with $credentialsSecret }}
    # The node reads these files again when they change, so new credentials need no restart.
    - name: object-store
      secret:
        secretName: {{ quote . }}
        defaultMode: 288  # 0440
        items:
          - {key: access-key-id, path: access-key-id}
          - {key: secret-access-key, path: secret-access-key}
    {{- end }}
    # Scratch space for commands run with `kubectl exec`. The node writes only to its persistent volumes.
    - name: tmp
      emptyDir: {sizeLimit: 1Gi}
    {{- include "pacsvault.items" (list $node.extraVolumes 4) }}
{{- end -}}

{{/* Returns the variables with a node's name, seed addresses and credentials. */}}
{{- define "pacsvault.nodeIdentityEnv" -}}
- name: PACSVAULT_NODE
  valueFrom: {fieldRef: {fieldPath: metadata.name}}
{{ include "pacsvault.endpointsEnv" (include "pacsvault.topology" . | fromJson).endpoints }}
- {name: PACSVAULT_CA, value: /certificates/ca.pem}
- {name: PACSVAULT_CERT, value: /data/host.pem}
- {name: PACSVAULT_KEY, value: /data/host.key}
{{- end -}}

{{/* Returns a claim template. Arguments: name, size, storageClass. */}}
{{- define "pacsvault.claim" -}}
- apiVersion: v1
  kind: PersistentVolumeClaim
  metadata: {name: {{ .name }}}
  spec:
    accessModes: [ReadWriteOnce]
    volumeMode: Filesystem
    resources:
      requests: {storage: {{ quote .size }}}
    {{- with .storageClass }}
    storageClassName: {{ quote . }}
    {{- end }}
{{- end -}}
