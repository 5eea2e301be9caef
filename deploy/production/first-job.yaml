# Publishes one job and prints its result. Your application's pods need the same variables and volumes.
apiVersion: batch/v1
kind: Job
metadata:
  name: first-job
spec:
  backoffLimit: 0
  ttlSecondsAfterFinished: 600
  template:
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: web
          image: registry.example/team/builder:1
          command:
            - python
            - -c
            - |
              from falconq_cluster.client import Client

              client = Client.from_env()
              job = client.publish("apps", {"build": 18})
              print(client.wait("apps", job.id).result)
          env:
            - {name: FALCONQ_URL, value: "https://falconq.falconq:8080"}
            - {name: FALCONQ_CA_FILE, value: /etc/falconq/ca.crt}
            - {name: FALCONQ_TOKEN_FILE, value: /run/secrets/falconq/token}
          resources:
            requests: {cpu: 50m, memory: 64Mi}
            limits: {memory: 256Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: ca, mountPath: /etc/falconq, readOnly: true}
            - {name: token, mountPath: /run/secrets/falconq, readOnly: true}
      volumes:
        - {name: ca, configMap: {name: falconq-ca}}
        - {name: token, secret: {secretName: falconq-web-token}}
