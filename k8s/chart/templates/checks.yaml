{{- /* This file renders no object. It refuses values that contradict each other, and changes that would harm a running cluster. */}}
{{- $name := include "falconq.name" . }}
{{- $namespace := .Release.Namespace }}
{{- $values := .Values }}
{{- $kubectl := print "kubectl -n " $namespace }}
{{- $sets := printf "statefulset -l app.kubernetes.io/name=%s" $name }}

{{- include "falconq.checkSettings" . }}
{{- range $token, $declared := include "falconq.declaredTokens" . | fromJson }}
{{- if not $values.tokens.enabled }}{{ fail "tokens.declared needs tokens.enabled=true." }}{{ end }}
{{- if eq $declared.secret (include "falconq.tokenSecret" $) }}{{ fail (printf "The token %s would have the admin token's secret, %s. Give it another name or another secret." $token $declared.secret) }}{{ end }}
{{- end }}
{{- with $values.backup }}
{{- if and .url (not .enabled) }}{{ fail "backup.url has no effect without backup.enabled=true." }}{{ end }}
{{- if and .url .existingClaim }}{{ fail "Set either backup.url or backup.existingClaim, not both." }}{{ end }}
{{- end }}
{{- if and $values.restoreFrom (gt (int $values.shards.count) 1) }}
{{- fail "restoreFrom begins a cluster of one shard. Remove it before you add shards. To restore several shards, use k8s/scripts/restore.sh." }}
{{- end }}
{{- if gt (int $values.heldPods) (int $values.members) }}{{ fail "heldPods can't be more than members." }}{{ end }}

{{- with $values.patches }}
{{- /* Secrets and claims are rendered only while they are missing, and some jobs only when they have work. */}}
{{- $objects := list }}
{{- range list "backup" "certificates" "dashboards" "extra" "ingress" "monitoring" "networkpolicies" "services" "setup" "statefulsets" }}
{{- $objects = concat $objects (include "falconq.parse" (list $ (print "falconq.objects." .)) | fromJsonArray) }}
{{- end }}
{{- range $patch := . }}
{{- $hasTarget := has .target.kind (list "Secret" "PersistentVolumeClaim" "Job" "Pod") }}
{{- range $objects }}{{ $hasTarget = or $hasTarget (include "falconq.isTarget" (list $patch.target .)) }}{{ end }}
{{- if not $hasTarget }}{{ fail (printf "No object is the target of the patch for %s." (toJson .target)) }}{{ end }}
{{- if and (eq .target.kind "StatefulSet") (pick (.patch.spec | default dict) "replicas" "selector" "serviceName") }}
{{- fail "A patch can't change a StatefulSet's replicas, selector or serviceName, because they must fit the list of members." }}
{{- end }}
{{- end }}
{{- end }}

{{- with $values.ingress }}
{{- if .enabled }}
{{- if not .host }}{{ fail "An Ingress needs ingress.host." }}{{ end }}
{{- if and .sqsHost (not $values.sqs.enabled) }}{{ fail "ingress.sqsHost needs sqs.enabled=true." }}{{ end }}
{{- if and $values.networkPolicy.enabled (not .controllerNamespace) }}{{ fail "The network policy would block the Ingress controller. Set ingress.controllerNamespace to its namespace." }}{{ end }}
{{- end }}
{{- end }}
{{- with include "falconq.exposureWarning" . }}
{{- /*
A cluster that exists keeps working, and gets a warning. Under "helm template" every sync looks like an install, so any
cluster may exist. None can exist with the chart's own Ingress, which has always needed tokens.
*/}}
{{- $mayExist := or $.Release.IsUpgrade (not (include "falconq.isOnline" $)) (lookup "v1" "PersistentVolumeClaim" $namespace (printf "data-%s-0" $name)) }}
{{- if or $values.ingress.enabled (not $mayExist) }}{{ fail . }}{{ end }}
# WARNING: {{ . }}
{{- end }}
{{- with $values.tls }}
{{- if and (not .enabled) (or .existingSecret .certManager.enabled) }}{{ fail "tls.existingSecret and tls.certManager have no effect without tls.enabled=true." }}{{ end }}
{{- if and .existingSecret .certManager.enabled }}{{ fail "Set either tls.existingSecret or tls.certManager.enabled, not both." }}{{ end }}
{{- end }}
{{- if and $values.adminPort (ne $values.service.type "ClusterIP") }}{{ fail "This service.type would expose the admin port too. Add a Service for the clients' port in extraObjects instead." }}{{ end }}
{{- if and $values.placement.oneMachine $values.placement.requireZones }}{{ fail "Set either placement.oneMachine or placement.requireZones, not both." }}{{ end }}

{{- range $shard := include "falconq.shards" . | fromJsonArray }}
{{- $running := lookup "apps/v1" "StatefulSet" $namespace $shard.set }}
{{- $restart := "" }}
{{- if not (dig "status" "readyReplicas" 0 $running) }}
{{- $restart = printf "\n\nTo start over after a failed first install instead, run this, which DELETES ALL DATA:\n\n  %s delete statefulset,pvc -l 'app.kubernetes.io/name in (%s,%s-shard)'" $kubectl $name $name }}
{{- end }}

{{- /* While scale.sh has removed the StatefulSet, the pods tell the size. After an uninstall, the volumes do. */}}
{{- $members := dig "spec" "selector" "matchLabels" "falconq.io/members" "" $running }}
{{- $members = $members | default (lookup "v1" "Pod" $namespace (print $shard.set "-0") | dig "metadata" "labels" "falconq.io/members" "") }}
{{- if not $members }}
{{- range $ordinal, $size := list "1" "3" "3" "5" "5" }}
{{- if lookup "v1" "PersistentVolumeClaim" $namespace (printf "data-%s-%d" $shard.set $ordinal) }}{{ $members = $size }}{{ end }}
{{- end }}
{{- end }}
{{- if and $members (ne (int $members) (int $values.members)) }}
{{- if has 1 (list (int $members) (int $values.members)) }}
{{- fail (printf "%s has members=%s, and scaling works only between three and five. Restore a backup into a new release instead.%s" $shard.set $members $restart) }}
{{- end }}
{{- $first := ternary "" (printf "Install it with members=%s first. " $members) (not (empty $running)) }}
{{- fail (printf "%s has %s members, and Helm alone can't make that %d: Raft must change its members one at a time. %sThis does it while the cluster serves:\n\n  NAMESPACE=%s NAME=%s k8s/scripts/scale.sh %d helm upgrade %s CHART ...\n\nGive it the helm command that you just ran.%s" $shard.set $members (int $values.members) $first $namespace $name (int $values.members) $.Release.Name $restart) }}
{{- end }}

{{- $notes := dig "metadata" "annotations" dict $running }}
{{- with get $notes "falconq.io/volume" }}
{{- if ne . (include "falconq.volume" $) }}
{{- fail (printf "The volumes of %s have %s, and a StatefulSet can't change that. Enlarge each claim with 'kubectl edit pvc'; another class needs a backup and a new cluster. Then run this, which leaves the pods running, and upgrade again:\n\n  %s delete %s --cascade=orphan%s" $shard.set . $kubectl $sets $restart) }}
{{- end }}
{{- end }}
{{- with get $notes "falconq.io/scheme" }}
{{- if ne . (include "falconq.scheme" $) }}
{{- fail (printf "Nodes with and without TLS can't talk to each other, so all must switch at once. Stop them with this, which keeps the data, and upgrade again:\n\n  %s delete %s --cascade=foreground" $kubectl $sets) }}
{{- end }}
{{- end }}

{{- range dig "spec" "template" "spec" "containers" list $running }}
{{- $variables := .env | default list }}
{{- if eq .name "falconq" }}
{{- range $values.extraEnv }}
{{- if and (has .name (list "FALCONQ_NODE_ID" "FALCONQ_PEERS" "FALCONQ_SHARD" "FALCONQ_DATA_DIR")) (hasKey . "value") (not (has . $variables)) }}
{{- fail (printf "extraEnv can't change %s on a running cluster: the nodes would lose their data or their peers.%s" .name $restart) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{- $used := "" }}
{{- range dig "spec" "template" "spec" "volumes" list $running }}{{ if eq .name "secret" }}{{ $used = .secret.secretName }}{{ end }}{{ end }}
{{- $wanted := include "falconq.clusterSecret" $ }}
{{- if $used }}
{{- $before := lookup "v1" "Secret" $namespace $used | dig "data" "secret" "" }}
{{- $after := lookup "v1" "Secret" $namespace $wanted | dig "data" "secret" "" }}
{{- if or (not $after) (and $before (ne $before $after)) }}
{{- fail (printf "The running nodes would refuse pods with another cluster secret. Create %s with the value that they got from %s. To change the value, use k8s/scripts/rotate-secret.sh." $wanted $used) }}
{{- end }}
{{- end }}
{{- end }}

{{- /* Helm would delete a renamed StatefulSet, and would stop updating that of a shard. */}}
{{- $rendered := list }}
{{- range include "falconq.shards" . | fromJsonArray }}{{ $rendered = append $rendered .set }}{{ end }}
{{- range lookup "apps/v1" "StatefulSet" $namespace "" | dig "items" list }}
{{- if and (eq (dig "annotations" "falconq.io/owner" "" .metadata) (include "falconq.owner" $)) (not (has .metadata.name $rendered)) }}
{{- $was := get .metadata.labels "app.kubernetes.io/name" }}
{{- $shard := get .metadata.labels "falconq.io/shard" }}
{{- if ne $was $name }}
{{- fail (printf "The cluster is named %s, and the name %s would replace it with an empty one. Set name=%s, or move the data by a backup." $was $name $was) }}
{{- end }}
{{- $objects := printf "statefulset/%[1]s pdb/%[1]s networkpolicy/%[1]s service/%[2]s" .metadata.name .spec.serviceName }}
{{- fail (printf "%s runs, but shards.count leaves it out. Raise that value, as after a rollback. To remove the shard instead, move or delete its topics, run this, and upgrade again:\n\n  %s exec %s-0 -- falconq shard remove %s &&\n  %s delete %s --ignore-not-found &&\n  %s delete pvc -l 'app.kubernetes.io/name=%s-shard,falconq.io/shard=%s'" $shard $kubectl $name $shard $kubectl $objects $kubectl $name $shard) }}
{{- end }}
{{- end }}
