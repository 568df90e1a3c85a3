# A backup each night, a verification and a drill each week. Add to an overlay: `components: [../backup]`, in one Kubernetes cluster only.
# It needs the image of `cargo xtask image --backup` and two Secrets, which no other pod mounts: "Backups" in ../../README.md.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [schedule.yaml, surroundings.yaml]
patches:
  - target: {kind: CronJob, labelSelector: app.kubernetes.io/name=pacsvault-backup}
    path: job.yaml
