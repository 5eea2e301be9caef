{{- define "falconq.objects.networkpolicies" }}
{{- if .Values.networkPolicy.enabled }}
{{- $name := include "falconq.name" . }}
{{- $nodes := dict "matchLabels" (dict "falconq.io/cluster" $name) | toJson }}
{{- $jobs := dict "matchExpressions" (list (dict "key" "app.kubernetes.io/name" "operator" "In" "values" (list (print $name "-setup") (print $name "-backup")))) | toJson }}
{{- $managing := include "falconq.managingPort" . }}
{{- /* The rule has no peer, because the name server is no pod on some platforms, such as EKS Auto Mode. */}}
{{- $dns := `{"ports": [{"port": 53, "protocol": "UDP"}, {"port": 53, "protocol": "TCP"}]}` }}
{{- range $number, $shard := include "falconq.shards" . | fromJsonArray }}
{{- $members := dict "matchLabels" $shard.selector | toJson }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "falconq.metadata" (list $ $shard.set) | nindent 2 }}
spec:
  podSelector: {{ $members }}
  policyTypes: [Ingress, Egress]
  ingress:
    - from: [podSelector: {{ $members }}]
      ports: [{port: raft, protocol: TCP}]
    - from: [podSelector: {{ $nodes }}]
      ports: [{port: shard, protocol: TCP}]
    - from:
        - namespaceSelector:
            matchLabels:
              falconq.io/clients: "true"
        - podSelector:
            matchLabels:
              falconq.io/client: "true"
        {{- if $.Values.ingress.enabled }}
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: {{ quote $.Values.ingress.controllerNamespace }}
        {{- end }}
        {{- with $.Values.networkPolicy.extraClients }}{{ toYaml . | nindent 8 }}{{ end }}
      ports:
        - {port: http, protocol: TCP}
        {{- if $.Values.sqs.enabled }}
        - {port: sqs, protocol: TCP}
        {{- end }}
    {{- if $.Values.adminPort }}
    - from:
        - podSelector: {{ $jobs }}
        - podSelector:
            matchLabels:
              falconq.io/operator: "true"
      ports: [{port: admin, protocol: TCP}]
    {{- end }}
    {{- if $.Values.restoreFrom }}
    - from: [podSelector: {{ $members }}]
      ports: [{port: http, protocol: TCP}]
    {{- end }}
    {{- if $.Values.monitoring.enabled }}
    - from:
        - namespaceSelector: {}
          podSelector:
            matchLabels:
              app.kubernetes.io/name: prometheus
      ports: [{port: {{ $managing }}, protocol: TCP}]
    {{- end }}
  egress:
    - to: [podSelector: {{ $members }}]
      ports: [{port: raft, protocol: TCP}]
    - to: [podSelector: {{ $nodes }}]
      ports: [{port: shard, protocol: TCP}]
    - {{ $dns }}
    {{- if $.Values.restoreFrom }}
    {{- /* Before it restores anything, the first member asks the others whether the cluster exists. */}}
    - to: [podSelector: {{ $members }}]
      ports: [{port: http, protocol: TCP}]
    {{- include "falconq.storageEgress" $ | fromJsonArray | toYaml | nindent 4 }}
    {{- end }}
    {{- with $.Values.networkPolicy.extraEgress }}{{ toYaml . | nindent 4 }}{{ end }}
{{- end }}
---
# The jobs hold the admin token, so they may reach only this cluster.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "falconq.metadata" (list $ (print $name "-jobs")) | nindent 2 }}
spec:
  podSelector: {{ $jobs }}
  policyTypes: [Ingress, Egress]
  egress:
    - to: [podSelector: {{ $nodes }}]
      ports: [{port: {{ $managing }}, protocol: TCP}]
    - {{ $dns }}
{{- if and .Values.backup.enabled .Values.backup.url }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "falconq.metadata" (list $ (print $name "-backup")) | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: {{ $name }}-backup
  policyTypes: [Egress]
  egress: {{ include "falconq.storageEgress" . }}
{{- end }}
{{- end }}
{{- end }}
{{- include "falconq.render" (list $ "falconq.objects.networkpolicies") }}
