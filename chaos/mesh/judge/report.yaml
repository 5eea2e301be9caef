# Mounts the volume of the judge for an hour, so that chaos/mesh/report.sh can copy the reports.
apiVersion: v1
kind: Pod
metadata:
  name: falconq-report
  namespace: falconq
  labels:
    app.kubernetes.io/name: falconq-report
spec:
  restartPolicy: Never
  activeDeadlineSeconds: 3600
  terminationGracePeriodSeconds: 1
  automountServiceAccountToken: false
  enableServiceLinks: false
  securityContext:
    runAsNonRoot: true
    runAsUser: 10001
    runAsGroup: 10001
    fsGroup: 10001
    seccompProfile:
      type: RuntimeDefault
  imagePullSecrets: []
  containers:
    - name: report
      image: falconq-cluster:0.11.0.dev0
      imagePullPolicy: IfNotPresent
      command: ["sleep", "3600"]
      resources:
        requests:
          cpu: 10m
          memory: 32Mi
        limits:
          memory: 64Mi
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities:
          drop: [ALL]
      volumeMounts:
        - name: runs
          mountPath: /runs
          readOnly: true
  volumes:
    - name: runs
      persistentVolumeClaim:
        claimName: falconq-judge
