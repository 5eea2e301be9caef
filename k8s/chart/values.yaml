# docs/operate/helm.md has the procedures. The chart creates each secret once, unless existingSecret names your own.

# The name of the Service, and the prefix of all other names. It defaults to the release's name, followed by the chart's
# name unless it contains that already.
name: ""

image:
  repository: falconq-cluster
  # It defaults to the chart's appVersion.
  tag: ""
  digest: ""
  pullPolicy: IfNotPresent
# For example: [{name: my-registry}]. Those of global.imagePullSecrets are added.
imagePullSecrets: []

# Members of each shard: 1, 3 or 5. On a running cluster, only k8s/scripts/scale.sh can change this.
members: 3

shards:
  count: 1
  # Whether an added shard gets new families automatically.
  open: true
  # The dots within a family's name. It can't be changed once there are two shards.
  familyDots: 0

# The CPU request defaults to 500m, or to 50m with placement.oneMachine. A CPU limit causes elections.
resources:
  requests:
    memory: 512Mi
  limits:
    memory: 1Gi

# The resources of the setup and backup jobs. They request 100m and 128Mi, and are limited to 512Mi and the nodes' CPU limit.
jobResources: {}

# Keeps this many pods of each shard as they are. With 1, an upgrade to a new release can still be rolled back.
heldPods: 0

# The volume of each member. An empty class selects the cluster's default.
volume:
  size: 10Gi
  storageClass: ""

placement:
  # Lets members share a machine, as on kind or minikube. Losing that machine then loses the data.
  oneMachine: false
  # Requires three zones, instead of preferring them.
  requireZones: false
  nodeSelector: {}
  nodeAffinity: {}
  tolerations: []
  priorityClassName: ""

# Settings of docs/reference/configuration.md, such as {log_level: warning}. A change restarts the pods one at a time.
settings: {}

# Further names by which clients reach the cluster, such as that of a load balancer. With these, or with an Ingress, the
# nodes refuse names that they don't know.
hosts: []
clusterDomain: cluster.local

clusterSecret:
  # A secret with the key "secret".
  existingSecret: ""

tokens:
  # Before you turn this off in a running cluster, revoke all tokens, as docs/operate/security.md describes.
  enabled: true
  # A secret with the admin token in the key "token".
  existingSecret: ""
  # Tokens of your programs, such as {billing: {roles: ["consume:orders"]}}. Each is in the key "token" of the secret
  # NAME-billing-token, or of its existingSecret, and may have quotas. A token that you remove here ends.
  declared: {}

# TLS for clients and between nodes. By default the chart creates a CA and a certificate.
# TLS takes memory, so with the default limit it lowers connections_max to 2,000, unless settings has that.
tls:
  enabled: false
  # A secret with the keys "tls.crt", "tls.key" and "ca.crt".
  existingSecret: ""
  certManager:
    enabled: false
    # An issuer that provides ca.crt, such as {name: private-ca, kind: ClusterIssuer}. By default the chart adds one.
    issuerRef: {}

# Serves the dashboard and the roles manage, metrics and admin only on port 8081, where the network policy admits the
# chart's jobs, Prometheus, and pods labelled falconq.io/operator=true.
adminPort: false

sqs:
  enabled: false
  # A secret with the key "secret", from which the key pairs derive.
  existingSecret: ""

# A ServiceMonitor and the alerts, for the Prometheus Operator. The metrics get the label job=NAME.
# If tokens are on, declare one named metrics, with the role metrics.
monitoring:
  enabled: false
  # The labels by which your Prometheus selects them, such as {release: prometheus}.
  labels: {}
  alerts: true
  # A secret with a metrics token in the key "token". It defaults to that of a declared token named metrics.
  tokenSecret: ""

# The Grafana dashboards, as ConfigMaps for Grafana's sidecar. They show every cluster, so enable them in one release.
dashboards:
  enabled: false
  # The labels by which the sidecar selects them. They default to {grafana_dashboard: "1"}.
  labels: {}
  # For example {grafana_folder: FalconQ}, if that is the sidecar's folderAnnotation.
  annotations: {}
  # An existing namespace that the sidecar watches. It defaults to that of the release.
  namespace: ""

backup:
  enabled: false
  schedule: "17 3 * * *"
  timeZone: Etc/UTC
  # A folder in object storage, such as s3://acme-backups/falconq/. Without it, the backups go to a volume claim.
  url: ""
  # This many whole sets stay. A volume also needs room for the next one, and for the files of failed runs.
  keep: 14
  # The chart creates the claim once, unless existingClaim names your own.
  size: 20Gi
  storageClass: ""
  existingClaim: ""

# A backup from which a new installation begins, such as s3://acme-backups/falconq/ID/falconq-20270109T031700Z.backup.
# It never changes a volume that has data, or a cluster that exists.
restoreFrom: ""

# How the pods reach the addresses in backup.url and restoreFrom.
objectStorage:
  # The URL of a service that is compatible with S3. It defaults to Amazon's.
  endpoint: ""
  region: ""
  # A secret with the keys AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. Without it, the pods use their service accounts.
  existingSecret: ""
  # For example {eks.amazonaws.com/role-arn: ARN}. NAME-backup gets them, and so does NAME while restoreFrom is set.
  serviceAccountAnnotations: {}
  # The egress rules that lead to the storage. By default, they allow the endpoint's port at any address.
  # Replace them if the storage is a Service whose pods listen on another port.
  egress: []

service:
  type: ClusterIP
  annotations: {}

ingress:
  enabled: false
  className: ""
  annotations: {}
  host: ""
  # A second host, for the SQS endpoint.
  sqsHost: ""
  # A secret with the certificate for these hosts.
  tlsSecret: ""
  # The network policy admits the pods of this namespace.
  controllerNamespace: ""

# Allows a load balancer, an Ingress or any other way in from outside Kubernetes although tokens are off.
exposeWithoutTokens: false

# It admits pods labelled falconq.io/client=true, and namespaces labelled falconq.io/clients=true.
networkPolicy:
  enabled: true
  # Further peers that may reach the clients' ports, such as [{ipBlock: {cidr: 10.0.0.0/8}}].
  extraClients: []
  # Further egress rules of the nodes, such as one for a trace collector.
  extraEgress: []

# Topics with their consumers and schedules, and SQS queues, as in the file of "falconq apply". A schedule that you
# remove is deleted, and everything else stays.
topics: {}
queues: {}
# The name of the set to which those schedules belong. It defaults to "helm".
scheduleSet: ""

# The jobs that check the values, add shards, declare all this, and send a test message.
setup:
  # Keep it below Helm's --timeout, so that a failing job can say why.
  timeoutSeconds: 270
  testMessage: true
  # Turn the job that checks the values off only where no job can complete, as beside some service meshes' sidecars.
  checkValues: true

# Labels of all objects and pods.
commonLabels: {}
podLabels: {}
podAnnotations: {}
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
# Further objects of the release. Templates in their text are rendered.
extraObjects: []
# Changes to any object, such as [{target: {kind: Service, name: falconq}, patch: {spec: {externalTrafficPolicy: Local}}}].
patches: []
