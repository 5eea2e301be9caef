# Loads the pods and the Service while experiments run, and then prints the verdict in its log. The job succeeds only if
# the verdict is valid. The history and the report stay on the volume. Write the nodes' image below, and apply this to a
# test cluster. To judge another run, delete it first.
apiVersion: batch/v1
kind: Job
metadata:
  name: falconq-judge
  namespace: falconq
  labels:
    app.kubernetes.io/name: falconq-judge
spec:
  # A retry could hide a failure.
  backoffLimit: 0
  # This ends a job whose pod can't start. A run must be shorter.
  activeDeadlineSeconds: 604800
  template:
    metadata:
      labels:
        app.kubernetes.io/name: falconq-judge
    spec:
      restartPolicy: Never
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
        - name: judge
          image: falconq-cluster:0.11.0.dev0
          imagePullPolicy: IfNotPresent
          command: ["python", "-m", "chaos"]
          args:
            - watch
            - --service=falconq:8080
            - --credentials=/run/secrets/falconq
            - --seconds=$(SECONDS)
            - --faults-min=$(FAULTS_MIN)
            # A busy machine fails a probe now and then, which is no evidence of a fault.
            - --outage-seconds-min=5
            - --out=/runs
            - --load-file=/tmp/load
          env:
            - name: PYTHONPATH
              value: /opt/judge
            - name: SECONDS
              value: "600"
            # Use 0 for experiments that only slow nodes down, which the judge can't see.
            - name: FAULTS_MIN
              value: "1"
          # The pod is ready while the load runs.
          readinessProbe:
            exec:
              command: ["test", "-e", "/tmp/load"]
            periodSeconds: 2
            timeoutSeconds: 5
          resources:
            requests:
              cpu: 100m
              memory: 512Mi
            # The judge holds the whole history, about 0.9 GB for a million operations.
            limits:
              memory: 4Gi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: runs
              mountPath: /runs
            - name: tmp
              mountPath: /tmp
            - name: credentials
              mountPath: /run/secrets/falconq
              readOnly: true
      volumes:
        - name: runs
          persistentVolumeClaim:
            claimName: falconq-judge
        - name: tmp
          emptyDir: {}
        - name: credentials
          projected:
            defaultMode: 0440
            sources:
              - secret:
                  name: falconq-admin-token
                  optional: true
                  items: [{key: token, path: token}]
              - secret:
                  name: falconq-tls
                  optional: true
                  items: [{key: ca.crt, path: ca.crt}]
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: falconq-judge
  namespace: falconq
  labels:
    app.kubernetes.io/name: falconq-judge
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests:
      storage: 5Gi
---
# The judge connects to the nodes, and accepts no connections.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: falconq-judge
  namespace: falconq
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: falconq-judge
  policyTypes: [Ingress, Egress]
  egress:
    - to:
        - podSelector:
            matchExpressions:
              - {key: app.kubernetes.io/name, operator: In, values: [falconq, falconq-shard]}
      ports:
        - port: http
          protocol: TCP
    - ports:
        - port: 53
          protocol: UDP
        - port: 53
          protocol: TCP
---
# The nodes admit the judge.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: falconq-admit-judge
  namespace: falconq
spec:
  podSelector:
    matchExpressions:
      - {key: app.kubernetes.io/name, operator: In, values: [falconq, falconq-shard]}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: falconq-judge
      ports:
        - port: http
          protocol: TCP
