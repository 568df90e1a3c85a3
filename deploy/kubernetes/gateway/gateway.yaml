apiVersion: apps/v1
kind: Deployment
metadata:
  name: pacsvault-gateway
  namespace: pacsvault
  labels: {app.kubernetes.io/name: pacsvault-gateway}
spec:
  replicas: 2
  strategy:
    rollingUpdate: {maxUnavailable: 1, maxSurge: 1}
  selector:
    matchLabels: {app.kubernetes.io/name: pacsvault-gateway}
  template:
    metadata:
      labels: {app.kubernetes.io/name: pacsvault-gateway, pacsvault.io/client: "true"}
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
      # Spread the pods evenly across zones and hosts where possible.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: pacsvault-gateway}
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: pacsvault-gateway}
      # Must exceed the 30 seconds that open associations have to finish.
      terminationGracePeriodSeconds: 60
      containers:
        - name: gateway
          image: localhost/pacsvault:0.1.0
          command: [/usr/local/bin/pacsvault-gateway]
          env:
            - {name: PACSVAULT_GATEWAY_CONFIG, value: /config/gateway.toml}
            - name: PACSVAULT_ENDPOINTS
              valueFrom: {configMapKeyRef: {name: pacsvault-endpoints, key: endpoints}}
            - {name: PACSVAULT_CA, value: /certificates/ca.pem}
            - {name: PACSVAULT_CERT, value: /certificates/cert.pem}
            - {name: PACSVAULT_KEY, value: /certificates/key.pem}
            - {name: PACSVAULT_KEYRING, value: /certificates/keyring.toml}
          ports:
            - {name: dicom, containerPort: 11112}
            - {name: dicom-tls, containerPort: 2762}
            - {name: web, containerPort: 8042}
            - {name: s3, containerPort: 9000}
            - {name: ops, containerPort: 9400}
          readinessProbe:
            httpGet: {path: /readyz, port: ops}
            periodSeconds: 5
            timeoutSeconds: 3
          livenessProbe:
            httpGet: {path: /livez, port: ops}
            failureThreshold: 6
          resources:
            requests: {cpu: 250m, memory: 512Mi}
            limits: {memory: 4Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - {name: config, mountPath: /config, readOnly: true}
            - {name: certificates, mountPath: /certificates, readOnly: true}
            - {name: web, mountPath: /web, readOnly: true}
      volumes:
        - name: config
          configMap: {name: pacsvault-gateway}
        - name: certificates
          secret: {secretName: pacsvault-gateway, defaultMode: 0440}
        - name: web
          secret: {secretName: pacsvault-web, defaultMode: 0440, optional: true}
---
# Configure modalities with the address and port of this Service and the called AE title PACSVAULT. Each association is
# handled by one pod.
apiVersion: v1
kind: Service
metadata:
  name: pacsvault-dicom
  namespace: pacsvault
  labels: {app.kubernetes.io/name: pacsvault-gateway}
spec:
  type: LoadBalancer
  # Preserve the client's address, which the gateway compares with the peer's source_addresses.
  externalTrafficPolicy: Local
  selector: {app.kubernetes.io/name: pacsvault-gateway}
  ports:
    - {name: dicom, port: 11112, targetPort: dicom}
    - {name: dicom-tls, port: 2762, targetPort: dicom-tls}
---
# DICOMweb and the study browser. Terminate TLS in an Ingress, or set `tls` in gateway.toml. A browser
# session exists only in the pod that started it, so an Ingress must also use session affinity.
apiVersion: v1
kind: Service
metadata:
  name: pacsvault-web
  namespace: pacsvault
  labels: {app.kubernetes.io/name: pacsvault-gateway}
spec:
  selector: {app.kubernetes.io/name: pacsvault-gateway}
  sessionAffinity: ClientIP
  ports:
    - {name: web, port: 8042, targetPort: web}
---
# The S3 API. Any pod can serve any request. Set `tls` in gateway.toml, or terminate TLS in an Ingress. The Ingress must
# preserve the Host header and the path, because both are signed.
apiVersion: v1
kind: Service
metadata:
  name: pacsvault-s3
  namespace: pacsvault
  labels: {app.kubernetes.io/name: pacsvault-gateway}
spec:
  selector: {app.kubernetes.io/name: pacsvault-gateway}
  ports:
    - {name: s3, port: 9000, targetPort: s3}
---
# Modalities, viewers and C-MOVE destinations are outside Kubernetes, so this policy allows all addresses. Add `from`
# and `to` clauses to restrict them.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: pacsvault-gateway
  namespace: pacsvault
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: pacsvault-gateway}
  policyTypes: [Ingress, Egress]
  ingress:
    - ports: [{port: dicom}, {port: dicom-tls}, {port: web}, {port: s3}]
    # Allow Prometheus to scrape from the "monitoring" namespace.
    - ports: [{port: ops}]
      from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: monitoring}
  egress: [{}]
