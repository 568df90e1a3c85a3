apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: pacsvault
  namespace: pacsvault
  labels: {app.kubernetes.io/name: pacsvault}
spec:
  replicas: 2
  serviceName: pacsvault-peers
  # With OrderedReady, a revision that fails to start would block the rollout of its fix.
  podManagementPolicy: Parallel
  minReadySeconds: 10
  # Keep the claims when the StatefulSet is deleted or scaled down.
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  selector:
    matchLabels: {app.kubernetes.io/name: pacsvault}
  template:
    metadata:
      labels: {app.kubernetes.io/name: pacsvault}
    spec:
      serviceAccountName: pacsvault
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        # Check ownership only at the root of each volume, because a recursive check of a full volume is slow.
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        # Never schedule two pacsvault nodes on the same host.
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchExpressions:
                  - {key: app.kubernetes.io/name, operator: In, values: [pacsvault]}
      # Must exceed the preStop timeout plus 20 seconds for shutdown.
      terminationGracePeriodSeconds: 3660
      containers:
        - name: node
          image: localhost/pacsvault:0.1.0
          command: [/usr/local/bin/pacsvault-node]
          workingDir: /tmp
          env:
            - {name: PACSVAULT_NODE_CONFIG, value: /config/node.toml}
            - {name: PACSVAULT_LOG, value: "info,openraft=warn"}
            - name: PACSVAULT_NODE
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: PACSVAULT_SITE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['pacsvault.io/site']"}}
            - name: PACSVAULT_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - {name: PACSVAULT_ADVERTISE, value: "$(PACSVAULT_NODE).pacsvault-peers.$(PACSVAULT_NAMESPACE).svc:7400"}
            # These four variables also configure `kubectl exec POD -- pacsvault status`.
            - name: PACSVAULT_ENDPOINTS
              valueFrom: {configMapKeyRef: {name: pacsvault-endpoints, key: endpoints}}
            - {name: PACSVAULT_CA, value: /certificates/ca.pem}
            - {name: PACSVAULT_CERT, value: /certificates/$(PACSVAULT_NODE).pem}
            - {name: PACSVAULT_KEY, value: /certificates/$(PACSVAULT_NODE).key}
          ports:
            - {name: grpc, containerPort: 7400}
            - {name: ops, containerPort: 9400}
          # A node with millions of shards starts slowly, so allow two hours. After startup, restart the node only if it
          # is unresponsive for a minute.
          startupProbe:
            httpGet: {path: /startupz, port: ops}
            periodSeconds: 5
            failureThreshold: 1440
          livenessProbe:
            httpGet: {path: /livez, port: ops}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
            # Do not wait for the preStop hook of an unresponsive node.
            terminationGracePeriodSeconds: 30
          # Readiness affects only client traffic. Other nodes use the headless Service.
          readinessProbe:
            httpGet: {path: /readyz, port: ops}
            periodSeconds: 5
            timeoutSeconds: 3
          lifecycle:
            # Waits until this node can stop safely, so that only one node stops at a time across all Kubernetes
            # clusters. The hook stops waiting if the cluster is unreachable.
            preStop:
              exec:
                command: [/usr/local/bin/pacsvault-node, --ok-to-stop, --allow-unavoidable-outage, --timeout, 1h]
          resources:
            requests: {cpu: 250m, memory: 1Gi}
            limits: {memory: 4Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - {name: config, mountPath: /config, readOnly: true}
            - {name: certificates, mountPath: /certificates, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            - {name: data, mountPath: /data}
            - {name: volume-1, mountPath: /volumes/1}
      volumes:
        - name: config
          configMap: {name: pacsvault}
        - name: certificates
          secret: {secretName: pacsvault-nodes, defaultMode: 0440}
        # Scratch space for commands run with `kubectl exec`. The node writes only to its persistent volumes.
        - name: tmp
          emptyDir: {sizeLimit: 1Gi}
  # Kubernetes does not allow changes to these templates after the StatefulSet is created. To expand a volume, see
  # docs/operations/kubernetes.md.
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 20Gi}}
    - metadata: {name: volume-1}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 100Gi}}
