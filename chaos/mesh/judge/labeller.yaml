# Labels the members' pods with falconq.io/role, by which experiments select the leader or a follower. Write the nodes'
# image below, and apply this once to a test cluster. "kubectl -n falconq get pods -L falconq.io/role" shows the roles.
#
# The labeller may patch the members' pods, and nothing else. Its FalconQ token has only the role metrics.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: falconq-labeller
  namespace: falconq
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: falconq-labeller
  namespace: falconq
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
  namespace: falconq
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
  namespace: falconq
  labels:
    app.kubernetes.io/name: falconq-labeller
  annotations:
    checkov.io/skip1: CKV_K8S_38=It needs the token to label the members' pods.
    checkov.io/skip2: CKV_K8S_8=It serves no requests, and the labels stay while it restarts.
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
      initContainers:
        # Only this container sees the admin token.
        - name: token
          image: falconq-cluster:0.11.0.dev0
          imagePullPolicy: IfNotPresent
          command:
            - sh
            - -ec
            - |
              export FALCONQ_URL=http://falconq:8080 FALCONQ_TOKEN_FILE=/run/secrets/admin/token
              if [ -e /run/secrets/admin/ca.crt ]; then
                export FALCONQ_URL=https://falconq:8080 FALCONQ_CA_FILE=/run/secrets/admin/ca.crt
                cat "$FALCONQ_CA_FILE" > /run/labeller/ca.crt
              fi
              if [ -e "$FALCONQ_TOKEN_FILE" ]; then
                falconq token create falconq-labeller --role metrics --replace --timeout 2m > /run/labeller/token
              fi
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
            - name: admin
              mountPath: /run/secrets/admin
              readOnly: true
            - name: own
              mountPath: /run/labeller
      containers:
        - name: labeller
          image: falconq-cluster:0.11.0.dev0
          imagePullPolicy: IfNotPresent
          command: ["python", "-m", "chaos"]
          args: ["label", "--service=falconq:8080", "--credentials=/run/labeller", "--ready-file=/run/labeller/ready"]
          env:
            - name: PYTHONPATH
              value: /opt/judge
          # The pod is ready once it has labelled a leader.
          readinessProbe:
            exec:
              command: ["test", "-e", "/run/labeller/ready"]
            periodSeconds: 2
            timeoutSeconds: 5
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
            - name: own
              mountPath: /run/labeller
      volumes:
        - name: own
          emptyDir: {medium: Memory}
        - name: admin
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
# The labeller connects to the nodes and the API server, and accepts no connections.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: falconq-labeller
  namespace: falconq
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: falconq-labeller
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
    # The API server is not a pod, and its address differs between clusters.
    - ports:
        - port: 443
          protocol: TCP
        - port: 6443
          protocol: TCP
---
# The nodes admit the labeller, and the status checks of Chaos Mesh's workflows.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: falconq-chaos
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
              app.kubernetes.io/name: falconq-labeller
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: chaos-mesh
      ports:
        - port: http
          protocol: TCP
