#!/usr/bin/env bash
# Runs experiments one after the other. Each is applied, held and deleted, and all pods are ready before the next.
#
#   chaos/mesh/in-turn.sh FILE...
#
# HOLD        seconds for each experiment (default 60)
# NAMESPACE   the cluster's namespace (default falconq)
# SHARD       the shard that is hit (default shard-0)
# TIMEOUT     how long to wait for the pods (default 300s)
set -euo pipefail

hold=${HOLD:-60}
namespace=${NAMESPACE:-falconq}
shard=${SHARD:-shard-0}
timeout=${TIMEOUT:-300s}
applied=

k() { kubectl -n "$namespace" "$@"; }
fail() { echo "$*" >&2; exit 1; }

if [ "$shard" = shard-0 ]; then
  set=falconq selector='app.kubernetes.io/name: falconq'
else
  set=falconq-$shard selector="falconq.io/shard: $shard"
fi

# The files are written for shard-0 in the namespace falconq.
render() {
  sed -e "s|namespace: falconq$|namespace: \"$namespace\"|" -e "s|namespaces: \[falconq\]|namespaces: [\"$namespace\"]|" \
    -e "s|//falconq\.falconq:|//falconq.$namespace:|" -e "s|app\.kubernetes\.io/name: falconq$|$selector|" "$1"
}

(($# > 0)) || fail "Name the experiments, such as chaos/mesh/container-kill-leader.yaml."
# This also fails for a wrong namespace or shard, where the experiments would select nothing.
scheme=$(k get "statefulset/$set" -o 'jsonpath={.spec.template.spec.containers[0].readinessProbe.httpGet.scheme}')
for file in "$@"; do
  [ -f "$file" ] || fail "$file is not a file."
  if [ "$scheme" = HTTPS ] && grep -q 'url: http://' "$file"; then
    fail "$file checks readiness over plain HTTP, but this cluster has TLS. Name its faults as separate files instead."
  fi
done

clean_up() { [ -z "$applied" ] || render "$applied" | k delete -f - --ignore-not-found; }
trap clean_up EXIT

for file in "$@"; do
  printf '== %s\n' "$file"
  applied=$file
  render "$file" | k apply -f -
  sleep "$hold"
  render "$file" | k delete -f -
  applied=
  k rollout status statefulset -l app.kubernetes.io/part-of=falconq-cluster "--timeout=$timeout"
done
