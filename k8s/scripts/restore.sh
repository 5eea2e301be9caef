#!/usr/bin/env bash
# A backup becomes what the cluster holds: stops all nodes, moves their data aside, restores it on falconq-0, starts all.
#
#   k8s/scripts/restore.sh FILE [SHARD]     FILE is what GET /v1/cluster/backup gave
#
# With several shards, the restored pods become ready only after 'falconq shard accept', 'adopt' or 'split'.
#
# The old data stays on the volumes as data.before-TIME; remove it when nobody wants it back. If it is interrupted, run it
# again.
set -euo pipefail

k8s=$(cd "$(dirname "$0")/.." && pwd)
file=${1:?name the backup}
timeout=${TIMEOUT:-300s}
set=falconq nodes=app.kubernetes.io/name=falconq
if [ "${2:-shard-0}" != shard-0 ]; then set=falconq-$2 nodes=falconq.io/shard=$2; fi
pods=app.kubernetes.io/name=falconq-restore
stamp=$(date -u +%Y%m%dT%H%M%SZ)

k() { kubectl -n falconq "$@"; }
say() { printf '== %s\n' "$*"; }

[ -r "$file" ] || { echo "$file can't be read" >&2; exit 1; }
members=$(k get "statefulset/$set" -o 'jsonpath={.spec.selector.matchLabels.falconq\.io/members}')
image=$(k get "statefulset/$set" -o 'jsonpath={.spec.template.spec.containers[0].image}')

read -r -p "All $members nodes of $set will be stopped, and hold what $file has. Type restore to go on: " answer
if [ "$answer" != restore ]; then
  echo "Nothing was changed."
  exit 1
fi

say "stopping all nodes"
k scale "statefulset/$set" --replicas=0
k wait --for=delete pod -l "$nodes" "--timeout=$timeout"
k delete pod -l "$pods" --ignore-not-found
for ((n = 0; n < members; n++)); do
  kubectl kustomize "$k8s/restore" | sed "s|falconq-restore-0|falconq-restore-$n|; s|data-falconq-0|data-$set-$n|; s|image: falconq-cluster.*|image: $image|" | kubectl apply -f -
done
k wait --for=condition=Ready pod -l "$pods" "--timeout=$timeout"

say "reading the backup into the volume of $set-0"
k exec -i falconq-restore-0 -- sh -c 'rm -rf /var/lib/falconq/restored && cat > /var/lib/falconq/incoming' < "$file"
k exec falconq-restore-0 -- falconq node restore /var/lib/falconq/incoming --data-dir /var/lib/falconq/restored

say "moving the old data aside"
aside="if [ -e /var/lib/falconq/data ]; then mv /var/lib/falconq/data /var/lib/falconq/data.before-$stamp; fi"
for ((n = 0; n < members; n++)); do k exec "falconq-restore-$n" -- sh -c "$aside"; done
k exec falconq-restore-0 -- sh -c 'mv /var/lib/falconq/restored /var/lib/falconq/data && rm /var/lib/falconq/incoming'
k delete pod,networkpolicy -l "$pods"

say "starting all nodes"
k scale "statefulset/$set" "--replicas=$members"
k rollout status "statefulset/$set" "--timeout=$timeout"
say "the cluster holds the backup"
