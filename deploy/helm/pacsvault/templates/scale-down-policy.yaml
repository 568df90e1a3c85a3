{{- if and .Values.rollout.preventScaleDown (semverCompare ">=1.30.0-0" .Capabilities.KubeVersion.Version) }}
{{- $name := print "pacsvault-scale-down-" .Release.Namespace }}
# A rollback or an outdated values file could otherwise stop nodes in all sites at once.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $name }}
  labels:
    {{- include "pacsvault.labels" "pacsvault" | nindent 4 }}
spec:
  matchConstraints:
    matchPolicy: Equivalent
    namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: {{ quote .Release.Namespace }}}
    objectSelector:
      matchLabels: {app.kubernetes.io/name: pacsvault}
    resourceRules:
      - {apiGroups: [apps], apiVersions: [v1], operations: [UPDATE], resources: [statefulsets], scope: Namespaced}
  validations:
    - expression: >-
        object.spec.replicas >= oldObject.spec.replicas ||
        oldObject.metadata.?annotations[?'pacsvault.io/scale-down-to'].orValue('') == string(object.spec.replicas)
      message: >-
        cannot lower the number of nodes, because they may store data; keep the current number, or remove the nodes
        from the cluster and annotate the StatefulSet with pacsvault.io/scale-down-to=NUMBER
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $name }}
  labels:
    {{- include "pacsvault.labels" "pacsvault" | nindent 4 }}
spec:
  policyName: {{ $name }}
  validationActions: [Deny]
{{- end }}
