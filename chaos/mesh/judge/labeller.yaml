# The labeller may patch the members' pods, and nothing else.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: falconq-labeller
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: falconq-labeller
rules:
  - apiGroups: [""]
    resources: [pods]
    # Add the pods of any further shard.
    resourceNames:
      - falconq-0
      - falconq-1
      - falconq-2
      - falconq-3
      - falconq-4
      - falconq-shard-1-0
      - falconq-shard-1-1
      - falconq-shard-1-2
      - falconq-shard-1-3
      - falconq-shard-1-4
      - falconq-shard-2-0
      - falconq-shard-2-1
      - falconq-shard-2-2
      - falconq-shard-2-3
      - falconq-shard-2-4
    verbs: [patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: falconq-labeller
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: falconq-labeller
subjects:
  - kind: ServiceAccount
    name: falconq-labeller
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: falconq-labeller
  labels:
    app.kubernetes.io/name: falconq-labeller
  annotations:
    checkov.io/skip1: CKV_K8S_38=It labels the members' pods, which is all that its token allows.
    checkov.io/skip2: CKV_K8S_8=It serves no requests, and the labels stay while it restarts.
    checkov.io/skip3: CKV_K8S_9=It serves no requests.
spec:
  replicas: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: falconq-labeller
  template:
    metadata:
      labels:
        app.kubernetes.io/name: falconq-labeller
    spec:
      serviceAccountName: falconq-labeller
      automountServiceAccountToken: true
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: labeller
          image: falconq-judge:0.10.0.dev0
          imagePullPolicy: IfNotPresent
          command: ["python", "-m", "chaos"]
          args: ["label", "--service=falconq:8080", "--credentials=/run/secrets/falconq"]
          resources:
            requests:
              cpu: 10m
              memory: 64Mi
            limits:
              memory: 128Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: credentials
              mountPath: /run/secrets/falconq
              readOnly: true
      volumes:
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
