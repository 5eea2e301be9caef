{{/* The fields that all pods share. */}}
{{- define "falconq.pod" -}}
serviceAccountName: {{ include "falconq.name" . | quote }}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext: {{- toYaml .Values.podSecurityContext | nindent 2 }}
{{- with .Values.imagePullSecrets }}
imagePullSecrets: {{- toYaml . | nindent 2 }}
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
(container), its own variables (env), and the one volume that it mounts at mountPath.
*/}}
{{- define "falconq.clientPod" -}}
{{- $root := .root -}}
{{- $values := $root.Values -}}
restartPolicy: Never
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
        value: {{ include "falconq.scheme" $root }}://{{ include "falconq.name" $root }}:8080
      {{- if $values.tokens.enabled }}
      - name: FALCONQ_TOKEN_FILE
        value: /run/secrets/falconq-admin/token
      {{- end }}
      {{- if $values.tls.enabled }}
      - name: FALCONQ_CA_FILE
        value: /run/secrets/falconq-tls/ca.crt
      {{- end }}
    resources:
      requests:
        cpu: 100m
        memory: 128Mi
      limits:
        memory: 512Mi
    volumeMounts:
      - name: {{ .volume.name }}
        mountPath: {{ .mountPath }}
      {{- include "falconq.credentialMounts" $root | indent 6 }}
volumes:
  - {{- toYaml .volume | nindent 4 }}
  {{- if $values.tokens.enabled }}
  {{- include "falconq.tokenVolume" $root | nindent 2 }}
  {{- end }}
  {{- if $values.tls.enabled }}
  - name: tls
    secret:
      secretName: {{ include "falconq.tlsSecret" $root | quote }}
      defaultMode: 0440
      items:
        - key: ca.crt
          path: ca.crt
  {{- end }}
{{- end -}}

{{/* The nodes' settings, as the data of their ConfigMap. */}}
{{- define "falconq.settings" -}}
{{- $data := dict "FALCONQ_HTTP_ADDRESS" "0.0.0.0:8080" "FALCONQ_RAFT_ADDRESS" "0.0.0.0:7000" "FALCONQ_DATA_DIR" "/var/lib/falconq/data" "FALCONQ_INSECURE" "true" -}}
{{- if or .Values.hosts .Values.ingress.enabled -}}
{{- $hosts := include "falconq.serviceHosts" . | fromJsonArray -}}
{{- $hosts = concat $hosts (list (printf "*.%s.svc" .Release.Namespace) (printf "*.%s.svc.%s" .Release.Namespace .Values.clusterDomain)) -}}
{{- if .Values.ingress.enabled }}{{ $hosts = concat $hosts (compact (list .Values.ingress.host .Values.ingress.sqsHost)) }}{{ end -}}
{{- $_ := set $data "FALCONQ_HTTP_HOSTS" (join "," $hosts) -}}
{{- end -}}
{{- /* A TLS connection takes four times the memory, so the default number would not fit the default limit. */ -}}
{{- if and .Values.tls.enabled (eq (.Values.resources | default dict | dig "limits" "memory" "" | toString) "1Gi") -}}
{{- $_ := set $data "FALCONQ_CONNECTIONS_MAX" "2000" -}}
{{- end -}}
{{- range $name, $value := .Values.settings -}}
{{- /* toString would write a large number with an exponent. */ -}}
{{- $_ := set $data (print "FALCONQ_" (upper $name)) (ternary $value (toJson $value) (kindIs "string" $value)) -}}
{{- end -}}
{{- toYaml $data -}}
{{- end -}}

{{/* The members' volumes, in words. */}}
{{- define "falconq.volume" -}}
{{ .Values.volume.size }} of {{ .Values.volume.storageClass | default "the default class" }}
{{- end -}}
