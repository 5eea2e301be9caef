{{- define "falconq.objects.backup" }}
{{- if .Values.backup.enabled }}
{{- $name := print (include "falconq.name" .) "-backup" }}
{{- $labels := dict "app.kubernetes.io/name" $name }}
{{- $backup := .Values.backup }}
{{- if $backup.url }}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "falconq.metadata" (list $ $name $labels) | nindent 2 }}
  {{- include "falconq.storageAnnotations" $ | nindent 2 }}
automountServiceAccountToken: false
{{- end }}
{{- /* Like the secrets, the claim is a hook that is created once, so that Helm never deletes the backups. */}}
{{- if and (not $backup.url) (not $backup.existingClaim) (include "falconq.isOnline" .) (not (lookup "v1" "PersistentVolumeClaim" .Release.Namespace $name)) }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  {{- include "falconq.metadata" (list $ $name $labels) | nindent 2 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
spec:
  accessModes: [ReadWriteOnce]
  {{- with $backup.storageClass }}
  storageClassName: {{ quote . }}
  {{- end }}
  resources:
    requests:
      storage: {{ $backup.size | quote }}
{{- end }}
---
apiVersion: batch/v1
kind: CronJob
metadata: {{- include "falconq.metadata" (list $ $name $labels) | nindent 2 }}
spec:
  schedule: {{ quote $backup.schedule }}
  timeZone: {{ quote $backup.timeZone }}
  concurrencyPolicy: Forbid
  startingDeadlineSeconds: 14400
  jobTemplate:
    metadata:
      labels: {{- toYaml $labels | nindent 8 }}
    spec:
      backoffLimit: 4
      activeDeadlineSeconds: 14400
      template:
        metadata:
          labels: {{- merge (dict "falconq.io/client" "true") $labels | toYaml | nindent 12 }}
        {{- $target := ternary "/backups" (print (trimSuffix "/" (toString $backup.url)) "/") (empty $backup.url) }}
        {{- $container := dict "name" "backup" "args" (list "cluster" "backup" $target "--keep" "$(KEEP)") }}
        {{- $env := list (dict "name" "KEEP" "value" (toString (int $backup.keep))) }}
        {{- $volume := dict "name" "backups" "persistentVolumeClaim" (dict "claimName" (include "falconq.backupClaim" .)) }}
        {{- $options := dict "env" $env "volume" $volume "mountPath" $target }}
        {{- if $backup.url }}
        {{- $options = dict "env" (concat $env (include "falconq.storageEnv" . | fromJsonArray)) "serviceAccount" $name }}
        {{- end }}
        spec: {{- include "falconq.clientPod" (set (set $options "root" .) "container" $container) | nindent 10 }}
{{- end }}
{{- end }}
{{- include "falconq.render" (list $ "falconq.objects.backup") }}
