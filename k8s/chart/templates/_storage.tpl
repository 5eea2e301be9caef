{{/*
These templates serve the pods that reach object storage. An upgrade with --reuse-values from an earlier chart lacks
their values, so each has a default here.
*/}}

{{/* The variables that say how to reach the storage, as a JSON list. */}}
{{- define "falconq.storageEnv" -}}
{{- $storage := .Values.objectStorage | default dict -}}
{{- $env := list -}}
{{- with $storage.endpoint }}{{ $env = append $env (dict "name" "AWS_ENDPOINT_URL" "value" .) }}{{ end -}}
{{- with $storage.region }}{{ $env = append $env (dict "name" "AWS_REGION" "value" .) }}{{ end -}}
{{- with $secret := $storage.existingSecret -}}
{{- range list "AWS_ACCESS_KEY_ID" "AWS_SECRET_ACCESS_KEY" -}}
{{- $env = append $env (dict "name" . "valueFrom" (dict "secretKeyRef" (dict "name" $secret "key" .))) -}}
{{- end -}}
{{- end -}}
{{- toJson $env -}}
{{- end -}}

{{/* The egress rules that lead to the storage, as a JSON list. A policy can't name a host, so they name its port. */}}
{{- define "falconq.storageEgress" -}}
{{- $storage := .Values.objectStorage | default dict -}}
{{- $ports := list 443 -}}
{{- with $storage.endpoint -}}
{{- $url := urlParse . -}}
{{- $ports = list (regexFind ":[0-9]+$" $url.host | trimPrefix ":" | default (ternary 80 443 (eq $url.scheme "http")) | int) -}}
{{- end -}}
{{- $rules := list -}}
{{- if not $storage.existingSecret -}}
{{- /* A service account gets its credentials from AWS's token service, or from the agent of EKS Pod Identity. */}}
{{- $ports = append $ports 443 | uniq -}}
{{- $agent := list (dict "ipBlock" (dict "cidr" "169.254.170.23/32")) (dict "ipBlock" (dict "cidr" "fd00:ec2::23/128")) -}}
{{- $rules = list (dict "to" $agent "ports" (list (dict "port" 80 "protocol" "TCP"))) -}}
{{- end -}}
{{- range $ports }}{{ $rules = append $rules (dict "ports" (list (dict "port" . "protocol" "TCP"))) }}{{ end -}}
{{- $storage.egress | default $rules | toJson -}}
{{- end -}}

{{/* The annotations that give a service account its role in the storage. */}}
{{- define "falconq.storageAnnotations" -}}
{{- with (.Values.objectStorage | default dict).serviceAccountAnnotations }}
annotations: {{ toJson . }}
{{- end }}
{{- end -}}

{{/* The init container that begins a new cluster from restoreFrom. It takes the root context and the shard. */}}
{{- define "falconq.firstStart" -}}
{{- $root := first . -}}
{{- $shard := last . -}}
{{- $values := $root.Values -}}
- name: restore
  {{- include "falconq.container" $root | nindent 2 }}
  command: [python, -c, {{ $root.Files.Get "files/first_start.py" | toJson }}]
  args:
    - {{ quote $values.restoreFrom }}
    {{- range untilStep 1 (int $values.members) 1 }}
    - {{ include "falconq.scheme" $root }}://{{ $shard.set }}-{{ . }}.{{ $shard.peers }}.{{ $root.Release.Namespace }}.svc:8080
    {{- end }}
  env:
    - name: FALCONQ_NODE_ID
      valueFrom:
        fieldRef:
          fieldPath: metadata.name
    {{- if $values.tokens.enabled }}
    - name: FALCONQ_TOKEN_FILE
      value: /run/secrets/falconq-admin/token
    {{- end }}
    {{- if $values.tls.enabled }}
    - name: FALCONQ_CA_FILE
      value: /run/secrets/falconq-tls/ca.crt
    {{- end }}
    {{- range concat (include "falconq.storageEnv" $root | fromJsonArray) $values.extraEnv }}
    - {{ toJson . }}
    {{- end }}
  resources: {{- include "falconq.nodeResources" $root | nindent 4 }}
  volumeMounts:
    - name: data
      mountPath: /var/lib/falconq
    {{- include "falconq.credentialMounts" $root | indent 4 }}
    {{- with $values.extraVolumeMounts }}{{ toYaml . | nindent 4 }}{{ end }}
{{- end -}}
