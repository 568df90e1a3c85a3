apiVersion: apps/v1
kind: Deployment
metadata:
  name: pacsvault-eviction-webhook
  namespace: pacsvault
  labels: {app.kubernetes.io/name: pacsvault-eviction-webhook}
spec:
  # One replica may be on the host that is being drained.
  replicas: 2
  selector:
    matchLabels: {app.kubernetes.io/name: pacsvault-eviction-webhook}
  template:
    metadata:
      labels: {app.kubernetes.io/name: pacsvault-eviction-webhook, pacsvault.io/client: "true"}
    spec:
      serviceAccountName: pacsvault
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app.kubernetes.io/name: pacsvault-eviction-webhook}
      containers:
        - name: webhook
          image: localhost/pacsvault:0.1.0
          command: [/usr/local/bin/pacsvault, cluster, eviction-webhook, --listen, "0.0.0.0:8443"]
          args: [--tls-cert, /webhook/tls.crt, --tls-key, /webhook/tls.key, --token-file, /webhook/token]
          env:
            - name: PACSVAULT_ENDPOINTS
              valueFrom: {configMapKeyRef: {name: pacsvault-endpoints, key: endpoints}}
            - {name: PACSVAULT_CA, value: /certificates/ca.pem}
            - {name: PACSVAULT_CERT, value: /certificates/cert.pem}
            - {name: PACSVAULT_KEY, value: /certificates/key.pem}
          ports:
            - {name: https, containerPort: 8443}
          readinessProbe:
            httpGet: {path: /livez, port: https, scheme: HTTPS}
          livenessProbe:
            httpGet: {path: /livez, port: https, scheme: HTTPS}
            failureThreshold: 6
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
            - {name: webhook, mountPath: /webhook, readOnly: true}
      volumes:
        - name: certificates
          secret: {secretName: pacsvault-operator, defaultMode: 0440}
        - name: webhook
          secret: {secretName: pacsvault-eviction-webhook, defaultMode: 0440}
---
apiVersion: v1
kind: Service
metadata:
  name: pacsvault-eviction-webhook
  namespace: pacsvault
  labels: {app.kubernetes.io/name: pacsvault-eviction-webhook}
spec:
  selector: {app.kubernetes.io/name: pacsvault-eviction-webhook}
  ports:
    - {name: https, port: 443, targetPort: https}
---
# API server addresses differ between Kubernetes clusters, so this policy allows all sources. The webhook serves only
# clients that know its token. Add a `from` clause so that other clients cannot overload it either.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: pacsvault-eviction-webhook
  namespace: pacsvault
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: pacsvault-eviction-webhook}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: https}]
