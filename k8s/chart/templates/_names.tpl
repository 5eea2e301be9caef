{{/* The name of the Service, and the prefix of all other names. */}}
{{- define "falconq.name" -}}
{{- $chart := lower .Chart.Name -}}
{{- $name := .Values.name | default (ternary .Release.Name (printf "%s-%s" .Release.Name $chart) (contains $chart .Release.Name)) -}}
{{- if not (regexMatch "^[a-z]([-a-z0-9]{0,34}[a-z0-9])?$" $name) -}}
{{- fail (printf "%q can't name the pods. Set the value name to at most 36 lower-case letters, digits and hyphens, beginning with a letter." $name) -}}
{{- end -}}
{{- $name -}}
{{- end -}}

{{/* The shards as a JSON list. Each has its StatefulSet (set), its peers' Service, and the labels that select its pods. */}}
{{- define "falconq.shards" -}}
{{- $name := include "falconq.name" . -}}
{{- $shards := list (dict "name" "shard-0" "set" $name "peers" (print $name "-peers") "selector" (dict "app.kubernetes.io/name" $name)) -}}
{{- range untilStep 1 (int .Values.shards.count) 1 -}}
{{- $shard := printf "shard-%d" . -}}
{{- $selector := dict "app.kubernetes.io/name" (print $name "-shard") "falconq.io/shard" $shard -}}
{{- $shards = append $shards (dict "name" $shard "set" (print $name "-" $shard) "peers" (print $name "-peers-" $shard) "selector" $selector) -}}
{{- end -}}
{{- toJson $shards -}}
{{- end -}}

{{/* The name, namespace and labels of a resource. It takes the root context, the name, and optionally more labels. */}}
{{- define "falconq.metadata" -}}
{{- $root := first . -}}
{{- $labels := dict "app.kubernetes.io/name" (include "falconq.name" $root) "app.kubernetes.io/instance" $root.Release.Name "app.kubernetes.io/part-of" "falconq-cluster" "app.kubernetes.io/managed-by" $root.Release.Service -}}
{{- range slice . 2 }}{{ $labels = mergeOverwrite $labels . }}{{ end -}}
name: {{ index . 1 | quote }}
namespace: {{ $root.Release.Namespace | quote }}
labels: {{- toYaml $labels | nindent 2 }}
{{- end -}}

{{/* It identifies this use of the chart, of which one release can have several under aliases. */}}
{{- define "falconq.owner" -}}
{{ .Release.Name }}/{{ dir .Template.BasePath }}
{{- end -}}

{{- define "falconq.image" -}}
{{- with .Values.image -}}
{{ .repository }}:{{ .tag | default $.Chart.AppVersion | toJson | trimAll `"` }}{{ with .digest }}@{{ . }}{{ end }}
{{- end -}}
{{- end -}}

{{- define "falconq.scheme" -}}
{{ ternary "https" "http" .Values.tls.enabled }}
{{- end -}}

{{/* The name of the port that serves the roles manage, metrics and admin. */}}
{{- define "falconq.managingPort" -}}
{{ if .Values.adminPort }}admin{{ else }}http{{ end }}
{{- end -}}

{{- define "falconq.clusterSecret" -}}
{{ .Values.clusterSecret.existingSecret | default (print (include "falconq.name" .) "-cluster-secret") }}
{{- end -}}

{{- define "falconq.tokenSecret" -}}
{{ .Values.tokens.existingSecret | default (print (include "falconq.name" .) "-admin-token") }}
{{- end -}}

{{- define "falconq.sqsSecret" -}}
{{ .Values.sqs.existingSecret | default (print (include "falconq.name" .) "-sqs-secret") }}
{{- end -}}

{{- define "falconq.tlsSecret" -}}
{{ .Values.tls.existingSecret | default (print (include "falconq.name" .) "-tls") }}
{{- end -}}

{{- define "falconq.metricsSecret" -}}
{{ .Values.monitoring.tokenSecret | default (print (include "falconq.name" .) "-metrics-token") }}
{{- end -}}

{{/* The declared tokens as a JSON map. Each also has the name of its secret. */}}
{{- define "falconq.declaredTokens" -}}
{{- $tokens := dict -}}
{{- range $token, $declared := .Values.tokens.declared -}}
{{- with $declared -}}
{{- $_ := set $tokens $token (merge (dict "secret" (.existingSecret | default (printf "%s-%s-token" (include "falconq.name" $) $token))) .) -}}
{{- end -}}
{{- end -}}
{{- toJson $tokens -}}
{{- end -}}

{{/* The random secrets that the chart creates, as a JSON map from each name to its key. */}}
{{- define "falconq.generatedSecrets" -}}
{{- $values := .Values -}}
{{- $wanted := dict -}}
{{- if not $values.clusterSecret.existingSecret }}{{ $_ := set $wanted (include "falconq.clusterSecret" .) "secret" }}{{ end -}}
{{- if and $values.tokens.enabled (not $values.tokens.existingSecret) }}{{ $_ := set $wanted (include "falconq.tokenSecret" .) "token" }}{{ end -}}
{{- if and $values.sqs.enabled (not $values.sqs.existingSecret) }}{{ $_ := set $wanted (include "falconq.sqsSecret" .) "secret" }}{{ end -}}
{{- range include "falconq.declaredTokens" . | fromJson }}{{ if not .existingSecret }}{{ $_ := set $wanted .secret "token" }}{{ end }}{{ end -}}
{{- toJson $wanted -}}
{{- end -}}

{{- define "falconq.backupClaim" -}}
{{ .Values.backup.existingClaim | default (print (include "falconq.name" .) "-backup") }}
{{- end -}}

{{/* The host names of the Service, as a JSON list. */}}
{{- define "falconq.serviceHosts" -}}
{{- $name := include "falconq.name" . -}}
{{- $full := print $name "." .Release.Namespace -}}
{{- concat (list $name $full (print $full ".svc") (print $full ".svc." .Values.clusterDomain)) .Values.hosts | toJson -}}
{{- end -}}

{{/* The IP addresses among the hosts, as a JSON list. A certificate has them apart from its names. */}}
{{- define "falconq.certificateAddresses" -}}
{{- $addresses := list -}}
{{- range .Values.hosts }}{{ if regexMatch `^[0-9]+(\.[0-9]+){3}$` . }}{{ $addresses = append $addresses . }}{{ end }}{{ end -}}
{{- toJson $addresses -}}
{{- end -}}

{{/* The names in the certificate, as a JSON list. It has five members, so that scaling needs no new one. */}}
{{- define "falconq.certificateHosts" -}}
{{- $hosts := append (include "falconq.serviceHosts" . | fromJsonArray) "localhost" -}}
{{- range include "falconq.certificateAddresses" . | fromJsonArray }}{{ $hosts = without $hosts . }}{{ end -}}
{{- range $shard := include "falconq.shards" . | fromJsonArray -}}
{{- $hosts = append $hosts (printf "*.%s.%s.svc" $shard.peers $.Release.Namespace) -}}
{{- range until 5 }}{{ $hosts = append $hosts (printf "%s-%d.%s" $shard.set . $shard.peers) }}{{ end -}}
{{- end -}}
{{- toJson $hosts -}}
{{- end -}}

{{/* It is "true" if Helm can read the cluster. Under "helm template", which Argo CD uses, every lookup is empty. */}}
{{- define "falconq.isOnline" -}}
{{ if lookup "v1" "ServiceAccount" .Release.Namespace "" }}true{{ end }}
{{- end -}}
