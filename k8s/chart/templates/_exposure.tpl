{{/*
The objects that open nodes without tokens to clients outside Kubernetes, in words, or nothing. It judges the finished
objects, so that values, patches and extraObjects follow one rule. The network policy is no excuse, because not every
cluster enforces it.
*/}}
{{- define "falconq.exposure" -}}
{{- if not .Values.tokens.enabled -}}
{{- $objects := list -}}
{{- range list "services" "ingress" "statefulsets" "extra" -}}
{{- $objects = concat $objects (include "falconq.parse" (list $ (print "falconq.objects." .)) | fromJsonArray) -}}
{{- end -}}
{{- range $objects }}{{ include "falconq.patch" (list $ .) }}{{ end -}}
{{- range $objects }}{{ if eq .kind "List" }}{{ $objects = concat $objects (.items | default list) }}{{ end }}{{ end -}}

{{- $ways := list -}}
{{- $openPods := list -}}
{{- range $objects -}}
{{- if and (eq .kind "StatefulSet") (get ((.metadata).annotations | default dict) "falconq.io/owner") -}}
{{- $pod := .spec.template -}}
{{- $hasTokens := false -}}
{{- $isOnHost := $pod.spec.hostNetwork -}}
{{- range $pod.spec.containers -}}
{{- if eq .name "falconq" -}}
{{- range .env }}{{ $hasTokens = or $hasTokens (has .name (list "FALCONQ_ADMIN_TOKEN" "FALCONQ_ADMIN_TOKEN_FILE" "FALCONQ_JWT_KEYS")) }}{{ end -}}
{{- range .ports }}{{ $isOnHost = or $isOnHost .hostPort }}{{ end -}}
{{- end -}}
{{- end -}}
{{- if not $hasTokens -}}
{{- $openPods = append $openPods $pod.metadata.labels -}}
{{- if $isOnHost }}{{ $ways = append $ways (printf "the host ports of the StatefulSet %s" .metadata.name) }}{{ end -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{- $services := list -}}
{{- range $service := $objects -}}
{{- if and (eq .kind "Service") (.spec).selector -}}
{{- /* Kubernetes adds these labels to each pod of a StatefulSet. */ -}}
{{- $selector := omit .spec.selector "statefulset.kubernetes.io/pod-name" "apps.kubernetes.io/pod-index" -}}
{{- $podName := get .spec.selector "statefulset.kubernetes.io/pod-name" -}}
{{- $selectsNodes := false -}}
{{- range $labels := $openPods -}}
{{- $matches := or (not $podName) (regexMatch (printf "^%s-(shard-[0-9]+-)?[0-9]$" (include "falconq.name" $)) $podName) -}}
{{- range $label, $value := $selector }}{{ $matches = and $matches (eq (toString $value) (get (merge (dict) $labels ($.Values.commonLabels | default dict)) $label | toString)) }}{{ end -}}
{{- $selectsNodes = or $selectsNodes $matches -}}
{{- end -}}
{{- if $selectsNodes -}}
{{- $services = append $services .metadata.name -}}
{{- if or (has .spec.type (list "NodePort" "LoadBalancer")) .spec.externalIPs }}{{ $ways = append $ways (print "the Service " .metadata.name) }}{{ end -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{- /* These are the kinds of Kubernetes, the Gateway API, OpenShift, Traefik and Contour. Istio's names its gateways. A route of a mesh is internal. */ -}}
{{- range $services | empty | ternary list $objects -}}
{{- $isOfMesh := not (empty (.spec).parentRefs) -}}
{{- range (.spec).parentRefs }}{{ $isOfMesh = and $isOfMesh (eq (toString .kind) "Service") }}{{ end -}}
{{- $hasGateway := and (eq .kind "VirtualService") (without ((.spec).gateways | default list) "mesh") -}}
{{- if and (not $isOfMesh) (or (regexMatch "^Ingress|Route$|^HTTPProxy$" .kind) $hasGateway) -}}
{{- if regexMatch (printf `"(name|host)":"(%s)("|\.%s[."])` (join "|" $services) $.Release.Namespace) (toJson .spec) -}}
{{- $ways = append $ways (printf "the %s %s" .kind .metadata.name) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- join " and " $ways -}}
{{- end -}}
{{- end -}}

{{/* What to tell a user who has exposed nodes without tokens and has not said that this is meant, or nothing. */}}
{{- define "falconq.exposureWarning" -}}
{{- if not .Values.exposeWithoutTokens -}}
{{- with include "falconq.exposure" . -}}
Without tokens, anybody outside Kubernetes who reaches {{ . }} can read and delete every topic. Set tokens.enabled=true, or exposeWithoutTokens=true if that is meant.
{{- end -}}
{{- end -}}
{{- end -}}

{{/* The type of a Service in extraObjects that is a load balancer. It refuses one that the network policy would block. */}}
{{- define "falconq.admittedLoadBalancer" -}}
{{- if and .Values.networkPolicy.enabled (not .Values.networkPolicy.extraClients) -}}
{{- fail "The network policy would block the load balancer. List its subnets in networkPolicy.extraClients." -}}
{{- end -}}
LoadBalancer
{{- end -}}
