# The workers of the queue `apps`, for a namespace that connect.sh has prepared. An autoscaler sets their number.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: builder
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: builder}
  template:
    metadata:
      labels: {app.kubernetes.io/name: builder}
    spec:
      terminationGracePeriodSeconds: 30 # Five seconds more than the worker's stop timeout.
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: builder
          image: registry.example/team/builder:1 # It is built from the folder worker.
          command: [falconq, worker, "builder:handlers", --health-address, "0.0.0.0:8000"]
          env:
            - {name: FALCONQ_URL, value: "https://falconq.falconq:8080"}
            - {name: FALCONQ_CA_FILE, value: /etc/falconq/ca.crt}
            - {name: FALCONQ_TOKEN_FILE, value: /run/secrets/falconq/token}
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
        - {name: token, secret: {secretName: falconq-builder-token}}
        - {name: tmp, emptyDir: {}}
