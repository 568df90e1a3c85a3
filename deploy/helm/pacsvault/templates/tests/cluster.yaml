{{- $topology := include "pacsvault.topology" . | fromJson }}
{{- $controller := .Values.controller }}
{{- $annotations := dict "helm.sh/hook" "test" "helm.sh/hook-delete-policy" "before-hook-creation" }}
apiVersion: v1
kind: Pod
metadata:
  name: pacsvault-test
  {{- include "pacsvault.podMetadata" (dict "name" "pacsvault-test" "values" $controller "annotations" $annotations) | nindent 2 }}
spec:
  {{- include "pacsvault.podSpec" (dict "root" . "values" $controller "account" "pacsvault") | nindent 2 }}
  restartPolicy: Never
  activeDeadlineSeconds: 280
  containers:
    - name: test
      command: [/usr/local/bin/pacsvault, cluster, kubernetes, test]
      args:
        - --node-count={{ $topology.nodeCount }}
        {{- range $topology.gatewaySites }}
        - --gateway-sites={{ .name }}
        {{- end }}
        {{- if $topology.gatewaySites }}
        - --connect=pacsvault-web:8042
        - --connect=pacsvault-s3:9000
        {{- if include "pacsvault.peers" . | fromJsonArray }}
        - --connect=pacsvault-dicom:11112
        {{- end }}
        {{- end }}
      {{- include "pacsvault.container" (dict "root" . "resources" $controller.resources) | nindent 6 }}
      env:
        {{- include "pacsvault.clientEnv" $topology.endpoints | nindent 8 }}
      volumeMounts:
        - {name: certificates, mountPath: /certificates, readOnly: true}
  volumes:
    {{- include "pacsvault.clientVolume" (dict "root" . "secret" "pacsvault-operator") | nindent 4 }}
