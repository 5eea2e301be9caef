# Workers of the queue `orders`. How many there are is up to the autoscaler, so there are no replicas here.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: billing
  labels:
    app.kubernetes.io/name: billing
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: billing
  template:
    metadata:
      labels:
        app.kubernetes.io/name: billing
    spec:
      # This is five seconds more than the worker's stop_s, which is longer than a job takes.
      terminationGracePeriodSeconds: 60
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: worker
          image: falconq-cluster
          command: [falconq, worker, "worker:worker", --app-dir, /worker, --health-address, "0.0.0.0:8000"]
          env:
            - name: FALCONQ_URL
              value: http://falconq.falconq:8080
            - name: FALCONQ_TOKEN
              valueFrom:
                secretKeyRef:
                  name: falconq-token
                  key: token
                  optional: true
          ports:
            - name: health
              containerPort: 8000
          readinessProbe:
            httpGet:
              path: /readyz
              port: health
          livenessProbe:
            httpGet:
              path: /livez
              port: health
          resources:
            requests:
              cpu: 50m
              memory: 128Mi
            limits:
              memory: 256Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: program
              mountPath: /worker
      volumes:
        - name: program
          configMap:
            name: billing
