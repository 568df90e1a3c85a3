# The overlay three-zones with backups, verifications and drills. Any other overlay gets them by the same line `components`.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../three-zones]
components: [../backup]
# Your registry, if you have one:
# images:
#   - {name: localhost/pacsvault-backup, newName: registry.example.org/pacsvault-backup, newTag: 0.1.0}
