# Has no rights, and its token is mounted nowhere.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: pacsvault-backup
  namespace: pacsvault
automountServiceAccountToken: false
---
# These pods alone reach the repository: by SFTP or S3. Name its address with `to`, and its port if that is another one.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: pacsvault-backup
  namespace: pacsvault
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: pacsvault-backup}
  policyTypes: [Egress]
  egress:
    - ports: [{port: 22}, {port: 443}]
