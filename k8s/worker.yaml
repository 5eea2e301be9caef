# A worker of the queue "apps", with the token that docs/operate/kubernetes-walkthrough.md creates in the namespace shop.
# It runs the program below on the nodes' image, whose name you write further down. For your own application, build an
# image with its code, as deploy/production/worker does, and leave out the ConfigMap.
apiVersion: v1
kind: ConfigMap
metadata:
  name: builder
  namespace: shop
data:
  builder.py: |
    from dataclasses import dataclass

    from falconq_cluster.client import Handlers, Job, Queue


    @dataclass
    class Build:
        build: int


    BUILDS = Queue("apps", Build, str)
    handlers = Handlers(time_limit_s=600)


    @handlers.on(BUILDS)
    def build(job: Job[Build]) -> str:
        return f"app-{job.message.build}.tar.gz"
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: builder
  namespace: shop
spec:
  replicas: 1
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
          image: falconq-cluster:0.11.0.dev0
          imagePullPolicy: IfNotPresent
          workingDir: /app
          command: [falconq, worker, "builder:handlers", --health-address, "0.0.0.0:8000"]
          env:
            - {name: FALCONQ_URL, value: "http://falconq.falconq:8080"}
            - {name: FALCONQ_TOKEN_FILE, value: /run/secrets/falconq/token}
          ports:
            - {name: health, containerPort: 8000}
          readinessProbe:
            httpGet: {path: /readyz, port: health}
            periodSeconds: 2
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
            - {name: code, mountPath: /app, readOnly: true}
            - {name: token, mountPath: /run/secrets/falconq, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: code, configMap: {name: builder}}
        - {name: token, secret: {secretName: falconq-token}}
        - {name: tmp, emptyDir: {}}
