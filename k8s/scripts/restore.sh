#!/usr/bin/env bash
# Replaces one shard's data with a backup: it stops the shard's nodes, moves their data aside, and starts them again.
#
#   k8s/scripts/restore.sh FILE [SHARD]     SHARD defaults to shard-0, the only shard of most clusters
#
# The old data stays on the volumes as data.before-TIME until you remove it. If the script is interrupted, run it again.
# common.sh describes NAMESPACE and the other variables.
set -euo pipefail
source "$(dirname "$0")/common.sh"

file=${1:?name the backup}
shard=${2:-shard-0}
stamp=$(date -u +%Y%m%dT%H%M%SZ)

# The check runs in a pod of its own, because the nodes may be down, and because their release must be able to read the file.
check_backup() {
  local checked written_by
  say "checking $file"
  start_helper "$name-restore-check"
  await_helpers
  checked=$(k exec -i "$name-restore-check" -- falconq backup check --json /dev/stdin < "$file") || fail "Nothing was changed."
  stop_helpers
  written_by=$(sed -n 's/.*"shard": *"\([^"]*\)".*/\1/p' <<< "$checked")
  if [ "$written_by" != "$shard" ]; then
    fail "$file is a backup of $written_by, not of $shard. Nothing was changed." \
      "To restore $written_by, run: $0 $file $written_by"
  fi
}

# A restored shard of several has formed, but is not ready, until the operator confirms it.
has_formed() {
  status=$(k exec "$set-0" -- falconq ready 2> /dev/null) || [[ $status == *"'falconq shard "* && $status != *$'\n'* ]]
}

[[ -f $file && -r $file ]] || fail "$file can't be read."
find_cluster
read -r _ set members _ < <(grep "^$shard " <<< "$shards") || fail "There is no StatefulSet of $shard in $namespace."
check_backup

read -r -p "All $members nodes of $set will be stopped, and hold what $file has. Type restore to go on: " answer || true
[ "$answer" = restore ] || fail "Nothing was changed."

say "stopping the nodes of $set"
k scale "statefulset/$set" --replicas=0
for ((n = 0; n < members; n++)); do
  k wait --for=delete "pod/$set-$n" "--timeout=${timeout}s"
  start_helper "$name-restore-$n" "data-$set-$n"
done
await_helpers

say "reading the backup into the volume of $set-0"
k exec -i "$name-restore-0" -- sh -c 'rm -rf /var/lib/falconq/restored && cat > /var/lib/falconq/incoming' < "$file"
k exec "$name-restore-0" -- falconq node restore /var/lib/falconq/incoming --data-dir /var/lib/falconq/restored

say "moving the old data aside"
aside="if [ -e /var/lib/falconq/data ]; then mv /var/lib/falconq/data /var/lib/falconq/data.before-$stamp; fi"
for ((n = 0; n < members; n++)); do k exec "$name-restore-$n" -- sh -c "$aside"; done
k exec "$name-restore-0" -- sh -c 'mv /var/lib/falconq/restored /var/lib/falconq/data && rm /var/lib/falconq/incoming'
stop_helpers

say "starting the nodes of $set"
k scale "statefulset/$set" "--replicas=$members"
wait_until "they have formed a cluster" has_formed
if [ "$status" = ready ]; then
  k rollout status "statefulset/$set" "--timeout=${timeout}s"
  say "$shard holds the backup, and serves"
  [[ $shards == *$'\n'* ]] || exit 0
fi
if [ "$shard" = shard-0 ]; then next=adopt; else next="accept $shard"; fi
say "$shard holds the backup. When you have restored all shards that need it, run this, for shard-0 first:"
echo "kubectl -n $namespace exec $name-0 -- falconq shard $next"
