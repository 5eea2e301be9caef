# The outbox's relays, their scrape job and an alert, for a namespace that connect.sh has prepared.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: relay
spec:
  replicas: 2 # One publishes, and the other takes over if it dies.
  selector:
    matchLabels: {app.kubernetes.io/name: relay}
  template:
    metadata:
      labels: {app.kubernetes.io/name: relay}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: relay
          image: registry.example/team/builder:1 # It is built from the folder worker.
          command: [falconq, outbox, --health-address, "0.0.0.0:8000"]
          env:
            - {name: FALCONQ_URL, value: "https://falconq.falconq:8080"}
            - {name: FALCONQ_CA_FILE, value: /etc/falconq/ca.crt}
            - {name: FALCONQ_TOKEN_FILE, value: /run/secrets/falconq/token}
            - name: DATABASE_URL
              valueFrom:
                secretKeyRef: {name: database, key: url}
          ports:
            - {name: health, containerPort: 8000}
          readinessProbe:
            httpGet: {path: /readyz, port: health}
          livenessProbe:
            httpGet: {path: /livez, port: health}
            timeoutSeconds: 5
            failureThreshold: 6
          resources:
            requests: {cpu: 50m, memory: 128Mi}
            limits: {memory: 512Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: ca, mountPath: /etc/falconq, readOnly: true}
            - {name: token, mountPath: /run/secrets/falconq, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: ca, configMap: {name: falconq-ca}}
        - {name: token, secret: {secretName: falconq-relay-token}}
        - {name: tmp, emptyDir: {}}
---
apiVersion: v1
kind: Service
metadata:
  name: relay
  labels: {app.kubernetes.io/name: relay}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: relay}
  ports:
    - {name: health, port: 8000}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: relay # Add the labels by which your Prometheus selects its monitors.
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: relay}
  endpoints:
    - port: health
      interval: 15s
      relabelings:
        # The alerts ask for a job with this name.
        - {targetLabel: job, replacement: falconq-outbox}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: relay # Add the labels by which your Prometheus selects its rules.
spec:
  groups:
    - name: falconq-relay
      rules:
        # The chart's alert of this name knows only relays that Prometheus has seen within a day.
        - alert: FalconQOutboxStalled
          expr: absent_over_time(up{job="falconq-outbox"}[1d])
          for: 5m
          labels: {severity: critical}
          annotations:
            summary: Prometheus finds no relay of the outbox.
            runbook: Start the relays. If they run, give their ServiceMonitor the labels by which Prometheus selects it.
