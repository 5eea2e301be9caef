# The workers of the queue `apps` and their KEDA autoscaler, for the namespace in which the chart keeps its secrets.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: builder
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: builder}
  template:
    metadata:
      labels: {app.kubernetes.io/name: builder, falconq.io/client: "true"}
    spec:
      enableServiceLinks: false
      containers:
        - name: worker
          image: registry.example/team/builder:1 # It has builder.py in its working directory.
          command: [falconq, worker, "builder:handlers", --health-address, "0.0.0.0:8000"]
          env:
            - {name: FALCONQ_URL, value: "https://falconq.falconq:8080"}
            - {name: FALCONQ_CA_FILE, value: /etc/falconq/ca.crt}
            - name: FALCONQ_TOKEN
              valueFrom:
                secretKeyRef: {name: falconq-builder-token, key: token}
          readinessProbe:
            httpGet: {path: /readyz, port: 8000}
          livenessProbe:
            httpGet: {path: /livez, port: 8000}
          volumeMounts:
            - {name: ca, mountPath: /etc/falconq}
      volumes:
        - name: ca
          secret:
            secretName: falconq-tls
            items: [{key: ca.crt, path: ca.crt}]
---
apiVersion: keda.sh/v1alpha1
kind: TriggerAuthentication
metadata:
  name: builder
spec:
  secretTargetRef:
    - {parameter: token, name: falconq-autoscaler-token, key: token}
---
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: builder
spec:
  scaleTargetRef:
    name: builder
  pollingInterval: 10 # Seconds.
  minReplicaCount: 0
  # More workers than the queue's rate keeps busy would not help: 20 jobs a second of two seconds each need four.
  maxReplicaCount: 4
  triggers:
    # One worker for every 10 jobs that are running or due, because that is its `concurrency`.
    - type: metrics-api
      authenticationRef:
        name: builder
      metadata:
        url: https://falconq.falconq:8080/v1/topics/apps
        authMode: bearer
        valueLocation: stored.workload
        targetValue: "10"
