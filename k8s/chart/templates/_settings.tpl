{{/* The settings that the chart derives from its other values. */}}
{{- define "falconq.reservedSettings" -}}
config node_id data_dir http_address http_advertise http_hosts admin_address raft_address peers shard shard_address shard_advertise directory sqs_address host_name cluster_secret cluster_secret_file admin_token admin_token_file allow_anonymous sqs_secret sqs_secret_file http_cert_file http_key_file raft_cert_file raft_key_file raft_ca_file
{{- end -}}

{{/* The nodes' settings, as a JSON map of variables. Those of extraEnv take precedence, so they are left out. */}}
{{- define "falconq.settings" -}}
{{- $data := dict "FALCONQ_HTTP_ADDRESS" "0.0.0.0:8080" "FALCONQ_RAFT_ADDRESS" "0.0.0.0:7000" "FALCONQ_DATA_DIR" "/var/lib/falconq/data" "FALCONQ_INSECURE" "true" -}}
{{- if or .Values.hosts .Values.ingress.enabled (not .Values.tokens.enabled) -}}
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
{{- range .Values.extraEnv }}{{ $_ := unset $data .name }}{{ end -}}
{{- toJson $data -}}
{{- end -}}

{{/*
The user's settings from both sources, as JSON: "settings" maps the variables whose values are known here, and
"hasAllSettings" says whether that is all of them. Stand-ins for the chart's own say how the clients' port is protected.
*/}}
{{- define "falconq.checkedSettings" -}}
{{- $reserved := include "falconq.reservedSettings" . | splitList " " -}}
{{- $variables := include "falconq.settings" . | fromJson -}}
{{- $hasAll := true -}}
{{- range .Values.extraEnv -}}
{{- if hasPrefix "FALCONQ_" .name -}}
{{- $value := .value | default "" | toString -}}
{{- if or .valueFrom (contains "$" $value) (has (trimPrefix "FALCONQ_" .name | lower) $reserved) }}{{ $hasAll = false }}{{ else }}{{ $_ := set $variables .name $value }}{{ end -}}
{{- end -}}
{{- end -}}
{{- range $reserved }}{{ $_ := unset $variables (print "FALCONQ_" (upper .)) }}{{ end -}}
{{- $_ := set $variables "FALCONQ_HTTP_ADDRESS" "0.0.0.0:8080" -}}
{{- if .Values.tokens.enabled }}{{ $_ := set $variables "FALCONQ_ADMIN_TOKEN" "stand-in-for-the-admin-token-of-the-nodes" }}{{ end -}}
{{- if .Values.tls.enabled }}{{ $_ := merge $variables (dict "FALCONQ_HTTP_CERT_FILE" "tls.crt" "FALCONQ_HTTP_KEY_FILE" "tls.key") }}{{ end -}}
{{- toJson (dict "settings" $variables "hasAllSettings" $hasAll) -}}
{{- end -}}

{{/* Refuses a setting that the nodes don't have, and a value that they would refuse whatever the others are. */}}
{{- define "falconq.checkSettings" -}}
{{- $rules := .Files.Get "files/settings.yaml" | fromYaml -}}
{{- range keys .Values.settings -}}
{{- if has . (include "falconq.reservedSettings" $ | splitList " ") -}}
{{- fail (printf "settings.%s can't be set: the chart derives the nodes' addresses, host names, access control, secrets and certificates from its other values." .) -}}
{{- end -}}
{{- if not (hasKey $rules .) }}{{ fail (printf "settings.%s is not a setting. docs/reference/configuration.md lists them." .) }}{{ end -}}
{{- end -}}
{{- range $variable, $given := (include "falconq.checkedSettings" . | fromJson).settings -}}
{{- $setting := trimPrefix "FALCONQ_" $variable | lower -}}
{{- $rule := get $rules $setting | default dict -}}
{{- $text := trim $given | lower -}}
{{- $isWrong := and $rule.pattern (not (regexMatch (printf "^(%s)$" $rule.pattern) $text)) -}}
{{- if regexMatch `^-?[0-9]+(\.[0-9]+)?$` $text -}}
{{- $isWrong = or $isWrong (and (hasKey $rule "min") (lt (float64 $text) (float64 $rule.min))) (and (hasKey $rule "max") (gt (float64 $text) (float64 $rule.max))) -}}
{{- end -}}
{{- if $isWrong }}{{ fail (printf "The setting %s is %q. Write %s." $setting $given $rule.expected) }}{{ end -}}
{{- end -}}
{{- end -}}
