apiVersion: batch/v1
kind: CronJob
metadata:
  name: falconq-backup
  labels:
    app.kubernetes.io/name: falconq-backup
spec:
  schedule: "17 3 * * *"
  timeZone: Etc/UTC
  concurrencyPolicy: Forbid
  # A night that was missed is made up for until the morning.
  startingDeadlineSeconds: 14400
  jobTemplate:
    metadata:
      labels:
        app.kubernetes.io/name: falconq-backup
    spec:
      # A node that stops meanwhile breaks a backup off.
      backoffLimit: 4
      activeDeadlineSeconds: 14400
      template:
        metadata:
          labels:
            # Not the nodes' name: their services must not lead here.
            app.kubernetes.io/name: falconq-backup
            falconq.io/client: "true"
        spec:
          restartPolicy: Never
          serviceAccountName: falconq
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 10001
            runAsGroup: 10001
            fsGroup: 10001
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile:
              type: RuntimeDefault
          containers:
            - name: backup
              image: falconq-cluster:0.9.0.dev0
              imagePullPolicy: IfNotPresent
              # It checks what it writes, and deletes old sets and the files of failed runs only after a whole new set.
              args: ["cluster", "backup", "/backups", "--keep", "$(KEEP)"]
              env:
                - name: KEEP
                  value: "14"
                - name: FALCONQ_URL
                  value: http://falconq:8080
              resources:
                requests:
                  cpu: 100m
                  memory: 128Mi
                limits:
                  memory: 512Mi
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities:
                  drop: [ALL]
              volumeMounts:
                - name: backups
                  mountPath: /backups
          volumes:
            - name: backups
              persistentVolumeClaim:
                claimName: falconq-backup
