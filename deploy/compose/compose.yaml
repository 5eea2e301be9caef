# Three nodes, Prometheus and Grafana on one machine, to try; see docs/start/install.md. One machine is one point of failure.
x-node: &node
  image: falconq-cluster:0.11.0.dev0
  build:
    context: ../..
    dockerfile: deploy/docker/Dockerfile
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  mem_limit: 1g
  pids_limit: 200
  # Leadership (at most 2 s), requests in progress (drain_ms, 5 s), flush.
  stop_grace_period: 20s

x-environment: &environment
  FALCONQ_PEERS: falconq-0=falconq-0:7000,falconq-1=falconq-1:7000,falconq-2=falconq-2:7000
  FALCONQ_RAFT_ADDRESS: 0.0.0.0:7000
  FALCONQ_SQS_ADDRESS: 0.0.0.0:9324
  # The network of this file is the nodes' own; there is no TLS yet.
  FALCONQ_INSECURE: "true"
  FALCONQ_CLUSTER_SECRET: ${FALCONQ_CLUSTER_SECRET:?set it first, as docs/start/install.md shows}

services:
  falconq-0:
    <<: *node
    environment: {<<: *environment, FALCONQ_NODE_ID: falconq-0, FALCONQ_HTTP_ADVERTISE: "falconq-0:8080"}
    volumes: ["falconq-0:/var/lib/falconq"]
    ports: ["127.0.0.1:8081:8080", "127.0.0.1:9324:9324"]
  falconq-1:
    <<: *node
    environment: {<<: *environment, FALCONQ_NODE_ID: falconq-1, FALCONQ_HTTP_ADVERTISE: "falconq-1:8080"}
    volumes: ["falconq-1:/var/lib/falconq"]
    ports: ["127.0.0.1:8082:8080", "127.0.0.1:9325:9324"]
  falconq-2:
    <<: *node
    environment: {<<: *environment, FALCONQ_NODE_ID: falconq-2, FALCONQ_HTTP_ADVERTISE: "falconq-2:8080"}
    volumes: ["falconq-2:/var/lib/falconq"]
    ports: ["127.0.0.1:8083:8080", "127.0.0.1:9326:9324"]

  # This ends once the file is applied. Other services can wait for it with the condition service_completed_successfully.
  apply:
    <<: *node
    restart: "no"
    depends_on: [falconq-0, falconq-1, falconq-2]
    environment: {FALCONQ_URL: "http://falconq-0:8080,http://falconq-1:8080,http://falconq-2:8080"}
    command: [apply, --file, /etc/falconq/topics.yaml, --yes, --timeout, 2m]
    healthcheck: {disable: true}
    volumes: ["${FALCONQ_APPLY_FILE:-./topics.yaml}:/etc/falconq/topics.yaml:ro"]

  prometheus:
    image: prom/prometheus:v2.53.4
    restart: unless-stopped
    command: ["--config.file=/etc/prometheus/prometheus.yml", "--storage.tsdb.retention.time=7d"]
    volumes:
      - ../prometheus/prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ../prometheus/alerts.yaml:/etc/prometheus/alerts.yaml:ro
      - ../prometheus/slo.yaml:/etc/prometheus/slo.yaml:ro
      - prometheus:/prometheus
    ports: ["127.0.0.1:9090:9090"]

  grafana:
    image: grafana/grafana:11.6.0
    restart: unless-stopped
    environment:
      # Anyone on this machine may look; nobody may change anything without the password.
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /var/lib/grafana/dashboards/overview.json
    volumes:
      - ../grafana/provisioning:/etc/grafana/provisioning:ro
      - ../../k8s/chart/files/dashboards:/var/lib/grafana/dashboards:ro
      - grafana:/var/lib/grafana
    ports: ["127.0.0.1:3000:3000"]

volumes:
  falconq-0: {}
  falconq-1: {}
  falconq-2: {}
  prometheus: {}
  grafana: {}
