# When, and what; job.yaml has the rest. Times are UTC. `--every` tells the vault the period: it warns when a good run is a quarter of
# that late.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: pacsvault-backup
  namespace: pacsvault
  labels: {app.kubernetes.io/name: pacsvault-backup}
spec:
  schedule: "17 1 * * *"
  jobTemplate:
    spec:
      template:
        spec:
          containers:
            - {name: job, args: [backup, run, --every, 24h]}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: pacsvault-verify
  namespace: pacsvault
  labels: {app.kubernetes.io/name: pacsvault-backup}
spec:
  schedule: "17 9 * * 6"
  jobTemplate:
    spec:
      template:
        spec:
          containers:
            - {name: job, args: [backup, verify, --every, 7d, --read-data-subset, 5%]}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: pacsvault-drill
  namespace: pacsvault
  labels: {app.kubernetes.io/name: pacsvault-backup}
spec:
  schedule: "17 9 * * 0"
  jobTemplate:
    spec:
      template:
        spec:
          containers:
            - {name: job, args: [drill, --every, 7d, --scratch, /scratch]}
