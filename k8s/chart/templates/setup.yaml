{{- /*
One program, files/prepare.py, runs in up to four pods:

  check   before anything changes, refuses wrong values, and prints what the values will change
  apply   beside the nodes, adds shards, declares topics, queues and tokens, and ends the schedules and tokens that only
          other revisions declare. It is no hook, because "helm --wait" runs hooks only once all pods are ready, and
          those of a shard or of a parent chart may wait for this job.
  wait    afterwards, does the same so that Helm or Argo CD has a result to report, and sends the test message
  test    for "helm test"

Only "apply" retries until it succeeds or is replaced. A job that is a hook runs once and has a deadline, because Argo CD
starts no sync while it waits for one, not even the sync that would correct the values.
*/}}
{{- define "falconq.objects.setup" }}
{{- $name := print (include "falconq.name" .) "-setup" }}
{{- $values := .Values }}
{{- $isOnline := include "falconq.isOnline" . }}
{{- $labels := dict "app.kubernetes.io/name" $name }}
{{- $topics := dict "scheduleSet" "helm" }}
{{- range $key, $value := pick $values "topics" "queues" "scheduleSet" }}{{ if $value }}{{ $_ := set $topics $key $value }}{{ end }}{{ end }}
{{- $tokens := include "falconq.declaredTokens" . | fromJson }}
{{- $plan := merge (dict "shards" $values.shards "tokens" $tokens "release" .Chart.AppVersion "hasTokens" $values.tokens.enabled "holdsPods" (gt (int $values.heldPods) 0) "hasCertManager" $values.tls.certManager.enabled) (include "falconq.checkedSettings" . | fromJson) }}
{{- with include "falconq.exposureWarning" . }}{{ $_ := set $plan "warning" . }}{{ end }}
{{- $_ := set $plan "id" (toJson (list $plan $topics) | sha256sum | trunc 12) }}
{{- /* Before an install, the pod could not start if it needs an object that a parent chart creates. */}}
{{- $shared := include "falconq.pod" . | fromYaml }}
{{- $events := ternary "pre-install," "" (not (or $shared.imagePullSecrets $shared.priorityClassName $values.patches)) }}
{{- $before := dict "helm.sh/hook" (print $events "pre-upgrade,pre-rollback") "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- $hasCheck := dig "checkValues" true $values.setup }}
{{- $maps := dict $name dict }}
{{- if $hasCheck }}{{ $_ := set $maps (print $name "-check") $before }}{{ end }}
{{- range $map, $annotations := $maps }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "falconq.metadata" (list $ $map $labels) | nindent 2 }}
  {{- with $annotations }}
  annotations: {{ toJson . }}
  {{- end }}
data:
  {{- range list "prepare.py" "test-message.sh" }}
  {{ . }}: {{ $.Files.Get (print "files/" .) | toJson }}
  {{- end }}
  plan.json: {{ toJson $plan | toJson }}
  topics.json: {{ toJson $topics | toJson }}
  defaults.toml: {{ print "topic_defaults = " (get $plan.settings "FALCONQ_TOPIC_DEFAULTS" | toJson) | toJson }}
  {{- /* Scripts look up here which Kubernetes secret has a token. */}}
  {{- range $token, $declared := $tokens }}
  {{ print "secret-of-" $token | quote }}: {{ quote $declared.secret }}
  {{- end }}
{{- end }}

{{- /* Values that declare nothing may still end something. Only those that also turn the other jobs off get no hook. */}}
{{- $hasWork := or $values.topics $values.queues $values.scheduleSet $tokens (gt (int $values.shards.count) 1) $hasCheck }}
{{- $test := ternary (list "test") list $values.setup.testMessage }}
{{- $logs := dict "helm.sh/hook-output-log-policy" "hook-succeeded,hook-failed" }}
{{- $once := dict "backoffLimit" 0 "ttlSecondsAfterFinished" 86400 }}
{{- $untilDone := dict "backoffLimit" 1000000 }}
{{- /* The margin lets the program say why it gives up. This deadline is for a pod that can't start, and deletes its log. */}}
{{- $waiting := merge (dict "activeDeadlineSeconds" (add $values.setup.timeoutSeconds 180)) $once }}
{{- $jobs := list }}
{{- if $hasCheck }}
{{- /* The weight puts the check after the secrets. Its deadline ends the wait for an image that can't be pulled. */}}
{{- $jobs = list (dict "name" "check" "args" (list "check") "annotations" (merge (dict "helm.sh/hook-weight" "1") $before $logs) "spec" (merge (dict "activeDeadlineSeconds" $values.setup.timeoutSeconds) $once)) }}
{{- end }}
{{- if $isOnline }}
{{- $jobs = append $jobs (dict "name" "apply" "args" (list "apply" "--may-be-replaced") "spec" $untilDone) }}
{{- if or $hasWork $test }}
{{- /* It does not follow a rollback, because Helm leaves the release pending if a hook of a rollback fails. */}}
{{- $after := merge (dict "helm.sh/hook" "post-install,post-upgrade") $before $logs }}
{{- $jobs = append $jobs (dict "name" "wait" "args" (prepend $test "apply") "annotations" $after "spec" $waiting) }}
{{- end }}
{{- $jobs = append $jobs (dict "name" "test" "args" (list "test")) }}
{{- else if or $hasWork $test }}
{{- /* Without Helm, nothing deletes the job. It deletes itself, so that going back to earlier values runs it again. */}}
{{- $spec := merge (dict "ttlSecondsAfterFinished" 30) $untilDone }}
{{- $args := concat (list "apply") $test (list "--may-be-replaced") }}
{{- $jobs = append $jobs (dict "name" "apply" "args" $args "annotations" (dict "argocd.argoproj.io/hook" "Skip") "spec" $spec) }}
{{- /* Argo CD runs only this job. It can't be the same one: a job that deletes itself would also do so after a failure. */}}
{{- $jobs = append $jobs (dict "name" "wait" "args" $args "annotations" (dict "argocd.argoproj.io/hook" "Sync") "spec" $waiting) }}
{{- end }}

{{- range $jobs }}
{{- $isCheck := eq .name "check" }}
{{- $arguments := concat .args (list "--plan" $plan.id "--seconds" (toString (int $values.setup.timeoutSeconds))) }}
{{- $container := dict "name" "setup" "command" (list "python" "/setup/prepare.py") "args" $arguments }}
{{- $volume := dict "name" "setup" "configMap" (dict "name" (ternary (print $name "-check") $name $isCheck)) }}
{{- $options := dict "root" $ "container" $container "volume" $volume "mountPath" "/setup" "isEarly" $isCheck "tokens" (ternary dict $tokens (eq .name "test")) "isRetried" (eq .name "apply") }}
{{- $pod := include "falconq.clientPod" $options }}
{{- $own := merge (dict "app.kubernetes.io/component" .name) $labels }}
---
{{- if eq .name "test" }}
{{- /* "helm test --logs" reads only a pod that is itself the hook, and that still exists. */}}
apiVersion: v1
kind: Pod
metadata:
  {{- include "falconq.metadata" (list $ (print $name "-test") $own (dict "falconq.io/client" "true")) | nindent 2 }}
  annotations:
    helm.sh/hook: test
spec: {{- $pod | nindent 2 }}
{{- else }}
{{- /* A job can't be changed, and runs once, so each revision and each new input needs another name. */}}
{{- $hash := list $.Release.Revision $.Chart.Version $pod $values.patches $values.commonLabels | toJson | sha256sum | trunc 8 }}
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "falconq.metadata" (list $ (printf "%s-%s-%s" $name .name $hash) $own) | nindent 2 }}
  {{- with .annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  {{- toYaml .spec | nindent 2 }}
  template:
    metadata:
      labels: {{ merge (dict "falconq.io/client" "true") $own | toJson }}
    spec: {{- $pod | nindent 6 }}
{{- end }}
{{- end }}
{{- end }}
{{- include "falconq.render" (list $ "falconq.objects.setup") }}
