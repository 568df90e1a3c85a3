# Initializes the cluster once its nodes are reachable, and does nothing if the cluster already exists. Kubernetes
# deletes the finished Job, so a later `kubectl apply -k` runs it again, which is harmless.
# The Job's certificate, operator/pacsvault, receives the roles operator and access-admin. The cluster denies everything
# else until you run `pacsvault access grant`; see docs/operations/kubernetes.md.
apiVersion: batch/v1
kind: Job
metadata:
  name: pacsvault-init
  namespace: pacsvault
spec:
  backoffLimit: 20
  ttlSecondsAfterFinished: 60
  template:
    metadata:
      labels: {app.kubernetes.io/name: pacsvault-init, pacsvault.io/client: "true"}
    spec:
      restartPolicy: OnFailure
      serviceAccountName: pacsvault
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: init
          image: localhost/pacsvault:0.1.0
          command: [/usr/local/bin/pacsvault, cluster, init, --if-not-exists]
          # The number of storage nodes in each site, which determines the built-in profiles. Preview them with
          # `pacsvault cluster plan`.
          args: [--sites, "2,2,2"]
          env:
            - name: PACSVAULT_ENDPOINTS
              valueFrom: {configMapKeyRef: {name: pacsvault-endpoints, key: endpoints}}
            - {name: PACSVAULT_CA, value: /certificates/ca.pem}
            - {name: PACSVAULT_CERT, value: /certificates/cert.pem}
            - {name: PACSVAULT_KEY, value: /certificates/key.pem}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
            limits: {memory: 256Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - {name: certificates, mountPath: /certificates, readOnly: true}
      volumes:
        - name: certificates
          secret: {secretName: pacsvault-operator, defaultMode: 0440}
