{{- if .Values.backup.enabled }}
{{- $backup := .Values.backup }}
{{- $defaultImage := dict "repository" (print .Values.image.repository "-backup") "tag" .Values.image.tag }}
{{- $image := merge (deepCopy $backup.image) $defaultImage }}
{{- $jobs := list
  (dict "name" "backup" "values" $backup.run "args" (list "run"))
  (dict "name" "backup-verify" "values" $backup.verify "args" (list "verify"))
  (dict "name" "restore-test" "values" $backup.restoreTest "args" (list "test" "--scratch" "/scratch")) }}
{{- $optionalVariables := dict
  "AWS_ACCESS_KEY_ID" "access-key-id"
  "AWS_SECRET_ACCESS_KEY" "secret-access-key"
  "AWS_DEFAULT_REGION" "region" }}
{{- range $job := $jobs }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: pacsvault-{{ $job.name }}
  labels:
    {{- include "pacsvault.labels" "pacsvault-backup" | nindent 4 }}
spec:
  schedule: {{ quote $job.values.schedule }}
  timeZone: {{ quote $backup.timeZone }}
  suspend: {{ $backup.suspend }}
  concurrencyPolicy: Forbid
  # Start a missed run up to 12 hours late.
  startingDeadlineSeconds: 43200
  successfulJobsHistoryLimit: 1
  failedJobsHistoryLimit: 3
  jobTemplate:
    spec:
      # There is no deadline, because the first backup can take weeks. The cluster reports a hung job as overdue.
      backoffLimit: 2
      # An eviction does not count as a failed attempt.
      podFailurePolicy:
        rules:
          - action: Ignore
            onPodConditions: [{type: DisruptionTarget, status: "True"}]
      template:
        metadata:
          {{- include "pacsvault.podMetadata" (dict "name" "pacsvault-backup" "values" $backup) | nindent 10 }}
        spec:
          {{- include "pacsvault.podSpec" (dict "root" $ "values" $backup "account" "pacsvault-backup") | nindent 10 }}
          restartPolicy: Never
          containers:
            - name: job
              command: [/usr/local/bin/pacsvault]
              args: {{ concat (list "backup") $job.args (list "--expect-every" $job.values.expectEvery) $job.values.extraArgs | toJson }}
              {{- include "pacsvault.container" (dict "root" $ "image" $image "resources" $backup.resources) | nindent 14 }}
              env:
                {{- include "pacsvault.clientEnv" (include "pacsvault.topology" $ | fromJson).endpoints | nindent 16 }}
                - name: RESTIC_REPOSITORY
                  valueFrom:
                    secretKeyRef: {name: {{ quote $backup.repositorySecret }}, key: repository}
                - {name: RESTIC_PASSWORD_FILE, value: /repository/password}
                {{- range $variable, $key := $optionalVariables }}
                - name: {{ $variable }}
                  valueFrom:
                    secretKeyRef: {name: {{ quote $backup.repositorySecret }}, key: {{ $key }}, optional: true}
                {{- end }}
                - {name: HOME, value: /scratch}
                - {name: TMPDIR, value: /scratch}
                {{- include "pacsvault.items" (list $backup.extraEnv 16) }}
              volumeMounts:
                - {name: certificates, mountPath: /certificates, readOnly: true}
                - {name: repository, mountPath: /repository, readOnly: true}
                - {name: scratch, mountPath: /scratch}
                {{- include "pacsvault.items" (list $backup.extraVolumeMounts 16) }}
          volumes:
            {{- include "pacsvault.clientVolume" (dict "root" $ "secret" "pacsvault-backup" "keyring" "pacsvault-keyring") | nindent 12 }}
            - name: repository
              secret: {secretName: {{ quote $backup.repositorySecret }}, defaultMode: 288}  # 0440
            - name: scratch
              emptyDir: {{ toJson $backup.scratch }}
            {{- include "pacsvault.items" (list $backup.extraVolumes 12) }}
{{- end }}
{{- end }}
