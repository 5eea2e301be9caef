# What the scripts of this folder share. They read these variables:
#
#   NAMESPACE   the cluster's namespace (default: falconq)
#   NAME        the StatefulSet of shard-0, which only the Helm chart can rename (default: falconq)
#   CONTEXT     the kubectl context (default: the current one)
#   TIMEOUT     the limit of each wait, such as 300 or 20m (default: 15m)
# shellcheck shell=bash

k8s=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
name=${NAME:-falconq}
namespace=${NAMESPACE:-falconq}
helpers=

k() { kubectl ${CONTEXT:+"--context=$CONTEXT"} -n "$namespace" "$@"; }
say() { printf '== %s\n' "$*" >&2; }
say_where() { say "working on $name in the namespace $namespace of the context ${CONTEXT:-$(kubectl config current-context)}"; }
fail() { printf '%s\n' "$@" >&2; exit 1; }

[[ ${TIMEOUT:-15m} =~ ^([1-9][0-9]*)([smh]?)$ ]] || fail "TIMEOUT must be a number of seconds, or a time such as 20m."
case ${BASH_REMATCH[2]} in
  h) timeout=$((BASH_REMATCH[1] * 3600)) ;;
  m) timeout=$((BASH_REMATCH[1] * 60)) ;;
  *) timeout=${BASH_REMATCH[1]} ;;
esac

# By itself, kubectl waits a week for an object that a finalizer or an unreachable machine keeps.
delete() { k delete "$@" "--timeout=${timeout}s"; }

# Usage: wait_until DESCRIPTION COMMAND...
wait_until() {
  local what=$1 end=$((SECONDS + timeout))
  shift
  say "waiting until $what"
  until "$@"; do
    ((SECONDS < end)) || fail "${status:-}" "Gave up after $timeout s. Repair the cause, and run this again."
    sleep 2
  done
}

# Prints a line for each shard: SHARD STATEFULSET MEMBERS SERVICE.
installed_shards() {
  local fields='{.metadata.name},{.spec.selector.matchLabels.falconq\.io/shard},'
  fields+='{.spec.selector.matchLabels.falconq\.io/members},{.spec.serviceName}{"\n"}'
  k get statefulsets -o "jsonpath={range .items[*]}$fields{end}" |
    awk -F, -v name="$name" '$1 == name || $1 == name "-" $2 {print ($1 == name ? "shard-0" : $2), $1, $3, $4}'
}

# Sets "shards" to the installed shards, and says which cluster the script works on.
find_cluster() {
  shards=$(installed_shards)
  [ -n "$shards" ] || fail "The namespace $namespace has no StatefulSet $name. Set NAMESPACE, or NAME for a Helm release."
  say_where
}

# Usage: start_helper POD [CLAIM]
# Starts an idle pod with the nodes' image, user and placement, and with the claim or an empty directory at /var/lib/falconq.
start_helper() {
  local volume='"emptyDir": {}' spec='.spec.template.spec' image account secrets tolerations machines security found
  [ -z "${2:-}" ] || k get "pvc/$2" -o name > /dev/null
  [ -z "${2:-}" ] || volume="\"persistentVolumeClaim\": {\"claimName\": \"$2\"}"
  found=$(k get "statefulset/$name" -o \
    "jsonpath={$spec.containers[0].image}|{$spec.serviceAccountName}|{$spec.imagePullSecrets}|{$spec.tolerations}|{$spec.nodeSelector}|{$spec.securityContext}")
  IFS='|' read -r image account secrets tolerations machines security <<< "$found"
  helpers+=" pod/$1"
  trap stop_helpers EXIT
  delete "pod/$1" --ignore-not-found > /dev/null
  k apply -f - < "$k8s/restore/networkpolicy.yaml" > /dev/null
  kubectl patch --local -f "$k8s/restore/pod.yaml" -o json --type json -p '[
    {"op": "add", "path": "/metadata/name", "value": "'"$1"'"},
    {"op": "add", "path": "/spec/containers/0/image", "value": "'"$image"'"},
    {"op": "add", "path": "/spec/serviceAccountName", "value": "'"$account"'"},
    {"op": "add", "path": "/spec/imagePullSecrets", "value": '"${secrets:-null}"'},
    {"op": "add", "path": "/spec/tolerations", "value": '"${tolerations:-null}"'},
    {"op": "add", "path": "/spec/nodeSelector", "value": '"${machines:-null}"'},
    {"op": "add", "path": "/spec/securityContext", "value": '"${security:-null}"'},
    {"op": "add", "path": "/spec/volumes", "value": [{"name": "data", '"$volume"'}]}]' | k apply -f - > /dev/null
}

# shellcheck disable=SC2086
await_helpers() { k wait --for=condition=Ready $helpers "--timeout=${timeout}s" > /dev/null; }

stop_helpers() {
  # shellcheck disable=SC2086
  [ -z "$helpers" ] || delete $helpers networkpolicy/falconq-restore --ignore-not-found > /dev/null
  helpers=
}
