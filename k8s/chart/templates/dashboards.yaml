{{- define "falconq.objects.dashboards" }}
{{- $values := .Values.dashboards }}
{{- if $values.enabled }}
{{- $labels := $values.labels | default (dict "grafana_dashboard" "1") }}
{{- /* Each has its own ConfigMap, because "kubectl apply" repeats an object in an annotation of at most 256 KiB. */}}
{{- range $path, $_ := .Files.Glob "files/dashboards/*.json" }}
{{- $name := printf "%s-dashboard-%s" (include "falconq.name" $) (base $path | trimSuffix ".json") }}
{{- $metadata := include "falconq.metadata" (list $ $name $labels) | fromYaml }}
{{- with $values.namespace }}{{ $_ := set $metadata "namespace" . }}{{ end }}
{{- with $values.annotations }}{{ $_ := set $metadata "annotations" . }}{{ end }}
---
apiVersion: v1
kind: ConfigMap
metadata: {{ toJson $metadata }}
data:
  {{- /* The sidecar writes the files of all charts into one folder, where another overview.json would replace ours. */}}
  falconq-{{ base $path }}: {{ $.Files.Get $path | toJson }}
{{- end }}
{{- end }}
{{- end }}
{{- include "falconq.render" (list $ "falconq.objects.dashboards") }}
