{{/* The fields that all pods share. */}}
{{- define "falconq.pod" -}}
automountServiceAccountToken: false
securityContext: {{- toYaml .Values.podSecurityContext | nindent 2 }}
{{- $pullSecrets := .Values.imagePullSecrets }}
{{- range .Values.global | default dict | dig "imagePullSecrets" list }}
{{- $pullSecrets = append $pullSecrets (ternary (dict "name" .) . (kindIs "string" .)) }}
{{- end }}
{{- with $pullSecrets }}
imagePullSecrets: {{- uniq . | toYaml | nindent 2 }}
{{- end }}
{{- range $field, $value := pick .Values.placement "nodeSelector" "tolerations" "priorityClassName" }}
{{- if $value }}
{{ $field }}: {{- toYaml $value | nindent 2 }}
{{- end }}
{{- end }}
{{- end -}}

{{/* The fields that all containers share. */}}
{{- define "falconq.container" -}}
image: {{ include "falconq.image" . | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
{{- end -}}

{{- define "falconq.nodeResources" -}}
{{- $defaults := dict "requests" (dict "cpu" (ternary "50m" "500m" .Values.placement.oneMachine)) -}}
{{- mergeOverwrite $defaults (deepCopy (.Values.resources | default dict)) | toYaml -}}
{{- end -}}

{{- define "falconq.tokenVolume" -}}
- name: admin-token
  secret:
    secretName: {{ include "falconq.tokenSecret" . | quote }}
    defaultMode: 0440
    items:
      - key: token
        path: token
{{- end -}}

{{/* The mounts of the admin token and of the certificates. */}}
{{- define "falconq.credentialMounts" -}}
{{- if .Values.tokens.enabled }}
- name: admin-token
  mountPath: /run/secrets/falconq-admin
  readOnly: true
{{- end }}
{{- if .Values.tls.enabled }}
- name: tls
  mountPath: /run/secrets/falconq-tls
  readOnly: true
{{- end }}
{{- end -}}

{{/*
The spec of a job's pod, which is an admin client of the cluster. It takes a dict: root, the container's own fields
(container), and its own variables (env). It may also have one volume that it mounts at mountPath, the declared tokens
to mount (tokens), a serviceAccount, isRetried, and isEarly for a pod that runs before the release's other objects exist.
*/}}
{{- define "falconq.clientPod" -}}
{{- $root := .root -}}
{{- $values := $root.Values -}}
{{- $name := include "falconq.name" $root -}}
restartPolicy: {{ if .isRetried }}OnFailure{{ else }}Never{{ end }}
{{- if or (not .isEarly) (lookup "v1" "ServiceAccount" $root.Release.Namespace $name) }}
serviceAccountName: {{ .serviceAccount | default $name | quote }}
{{- end }}
{{- /* These variables tell whether the Service exists. Asking DNS would have its absence cached while the nodes start. */}}
enableServiceLinks: {{ not (not .isEarly) }}
{{ include "falconq.pod" $root }}
{{- with $values.placement.nodeAffinity }}
affinity:
  nodeAffinity: {{- toYaml . | nindent 4 }}
{{- end }}
containers:
  - {{- toYaml .container | nindent 4 }}
    {{- include "falconq.container" $root | nindent 4 }}
    env:
      {{- with .env }}{{ toYaml . | nindent 6 }}{{ end }}
      - name: FALCONQ_URL
        value: {{ include "falconq.scheme" $root }}://{{ $name }}:{{ if $values.adminPort }}8081{{ else }}8080{{ end }}
      {{- if $values.tokens.enabled }}
      - name: FALCONQ_TOKEN_FILE
        value: /run/secrets/falconq-admin/token
      {{- end }}
      {{- if $values.tls.enabled }}
      - name: FALCONQ_CA_FILE
        value: /run/secrets/falconq-tls/ca.crt
      {{- end }}
    {{- $resources := dict "requests" (dict "cpu" "100m" "memory" "128Mi") "limits" (dict "memory" "512Mi") }}
    {{- /* A namespace with a quota on it refuses a pod without a CPU limit. */}}
    {{- with $values.resources | default dict | dig "limits" "cpu" "" }}{{ $_ := set $resources.limits "cpu" . }}{{ end }}
    {{- $own := deepCopy ($values.jobResources | default dict) }}
    {{- /* Kubernetes refuses a request above the limit. The pattern matches less than 100m. */}}
    {{- $limit := dig "limits" "cpu" $resources.limits.cpu $own }}
    {{- if regexMatch `^([0-9]{1,2}m|0?\.0[0-9]*)$` (toString $limit) }}{{ $_ := set $resources.requests "cpu" $limit }}{{ end }}
    resources: {{ mergeOverwrite $resources $own | toJson }}
    volumeMounts:
      {{- if .volume }}
      - name: {{ .volume.name }}
        mountPath: {{ .mountPath }}
      {{- end }}
      {{- include "falconq.credentialMounts" $root | indent 6 }}
      {{- if .tokens }}
      - name: tokens
        mountPath: /run/secrets/falconq-tokens
        readOnly: true
      {{- end }}
volumes:
  {{- with .volume }}
  - {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- if $values.tokens.enabled }}
  {{- include "falconq.tokenVolume" $root | nindent 2 }}
      {{- if .isEarly }}
      optional: true
      {{- end }}
  {{- end }}
  {{- if $values.tls.enabled }}
  - name: tls
    secret:
      secretName: {{ include "falconq.tlsSecret" $root | quote }}
      defaultMode: 0440
      items:
        - key: ca.crt
          path: ca.crt
      {{- if .isEarly }}
      optional: true
      {{- end }}
  {{- end }}
  {{- with .tokens }}
  - name: tokens
    projected:
      defaultMode: 0440
      sources:
        {{- range $token, $declared := . }}
        - secret:
            name: {{ quote $declared.secret }}
            items: [{key: token, path: {{ quote $token }}}]
            {{- if $.isEarly }}
            optional: true
            {{- end }}
        {{- end }}
  {{- end }}
{{- end -}}

{{/* The members' volumes, in words. */}}
{{- define "falconq.volume" -}}
{{ .Values.volume.size }} of {{ .Values.volume.storageClass | default "the default class" }}
{{- end -}}
