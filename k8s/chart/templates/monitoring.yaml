{{- define "falconq.objects.monitoring" }}
{{- if .Values.monitoring.enabled }}
{{- $name := include "falconq.name" . }}
# It scrapes through the peers' Services, which also list the pods that are not ready.
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata: {{- include "falconq.metadata" (list $ $name .Values.monitoring.labels) | nindent 2 }}
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: {{ $name }}-peers
  endpoints:
    - port: {{ include "falconq.managingPort" . }}
      path: /metrics
      interval: 15s
      scrapeTimeout: 10s
      relabelings:
        - targetLabel: job
          replacement: {{ $name | quote }}
        - sourceLabels: [__meta_kubernetes_pod_name]
          targetLabel: instance
      {{- if .Values.tokens.enabled }}
      authorization:
        type: Bearer
        credentials:
          name: {{ include "falconq.metricsSecret" . | quote }}
          key: token
      {{- end }}
      {{- if .Values.tls.enabled }}
      scheme: https
      tlsConfig:
        serverName: {{ $name | quote }}
        ca:
          secret:
            name: {{ include "falconq.tlsSecret" . | quote }}
            key: ca.crt
      {{- end }}
{{- if .Values.monitoring.alerts }}
{{- /* Each metric is narrowed to this cluster, so that two releases neither repeat nor hide each other's alerts. */}}
{{- $scope := printf "namespace=%q,job=%q" .Release.Namespace $name }}
{{- $rules := (.Files.Get "files/alerts/prometheusrule.yaml" | fromYaml).spec }}
{{- range $rules.groups }}
{{- range .rules }}
{{- /* The outbox's relays run beside the application, and not in this namespace. */}}
{{- if not (contains `job="falconq-outbox"` .expr) }}
{{- $query := replace `{job="falconq"}` "" .expr }}
{{- $query = replace `cronjob="falconq-backup"` (printf "namespace=%q,cronjob=\"%s-backup\"" $.Release.Namespace $name) $query }}
{{- $query = regexReplaceAll `\b(up|(?:namespace_job:)?falconq_[\w:]+)\b` $query (printf "${1}{%s}" $scope) }}
{{- $_ := set . "expr" (replace (print $scope "}{") (print $scope ",") $query) }}
{{- end }}
{{- end }}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata: {{- include "falconq.metadata" (list $ $name .Values.monitoring.labels) | nindent 2 }}
spec: {{- toYaml $rules | nindent 2 }}
{{- end }}
{{- end }}
{{- end }}
{{- include "falconq.render" (list $ "falconq.objects.monitoring") }}
