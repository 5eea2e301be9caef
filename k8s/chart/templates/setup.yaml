{{- $name := print (include "falconq.name" .) "-setup" }}
{{- $values := .Values }}
{{- $labels := dict "app.kubernetes.io/name" $name }}
{{- $declared := dict }}
{{- range $key, $value := pick $values "topics" }}{{ if $value }}{{ $_ := set $declared $key $value }}{{ end }}{{ end }}
apiVersion: v1
kind: ConfigMap
metadata: {{- include "falconq.metadata" (list $ $name $labels) | nindent 2 }}
data:
  prepare.py: | {{- .Files.Get "files/prepare.py" | nindent 4 }}
  topics.json: {{ toJson $declared | quote }}

{{- $common := list "--seconds" (toString (int $values.setup.timeoutSeconds)) "--shards" (toString (int $values.shards.count)) }}
{{- $topics := ternary (list "--topics" "/setup/topics.json") list (not (empty $declared)) }}
{{- $jobs := list }}
{{- if gt (int $values.shards.count) 1 }}
{{- /* This job is no hook: a shard's pods are ready only once it is added, and "helm --wait" runs hooks after that. */}}
{{- $arguments := concat (list "--add" "--family-dots" (toString (int $values.shards.familyDots))) (ternary (list "--open") list $values.shards.open) }}
{{- $jobs = append $jobs (dict "name" "shards" "arguments" $arguments) }}
{{- end }}
{{- if or $declared $values.setup.testMessage }}
{{- $jobs = append $jobs (dict "name" "install" "hook" "post-install" "arguments" (concat $topics (ternary (list "--test") list $values.setup.testMessage))) }}
{{- end }}
{{- if $declared }}
{{- $jobs = append $jobs (dict "name" "upgrade" "hook" "post-upgrade" "arguments" $topics) }}
{{- end }}
{{- $jobs = append $jobs (dict "name" "test" "hook" "test" "arguments" (list "--test")) }}

{{- range $jobs }}
{{- $container := dict "name" "setup" "command" (list "python" "/setup/prepare.py") "args" (concat $common .arguments) }}
{{- $pod := include "falconq.clientPod" (dict "root" $ "container" $container "volume" (dict "name" "setup" "configMap" (dict "name" $name)) "mountPath" "/setup") }}
{{- $job := print $name "-" .name }}
{{- /* A job can't be changed, so each revision and each new spec needs another name. */}}
{{- if not .hook }}{{ $job = print $job "-" (print $.Release.Revision $pod | sha256sum | trunc 6) }}{{ end }}
---
{{- if eq .name "test" }}
{{- /* "helm test --logs" reads only a pod that is itself the hook, and that still exists. */}}
apiVersion: v1
kind: Pod
metadata:
  {{- include "falconq.metadata" (list $ $job $labels (dict "falconq.io/client" "true")) | nindent 2 }}
  annotations:
    helm.sh/hook: test
spec: {{- $pod | nindent 2 }}
{{- else }}
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "falconq.metadata" (list $ $job $labels) | nindent 2 }}
  {{- with .hook }}
  annotations:
    helm.sh/hook: {{ . }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-succeeded,hook-failed
  {{- end }}
spec:
  # The program retries by itself. A hook must fail within Helm's timeout, but shards may take much longer to start.
  backoffLimit: {{ ternary 0 6 (hasKey . "hook") }}
  template:
    metadata:
      labels: {{- merge (dict "falconq.io/client" "true") $labels | toYaml | nindent 8 }}
    spec: {{- $pod | nindent 6 }}
{{- end }}
{{- end }}
