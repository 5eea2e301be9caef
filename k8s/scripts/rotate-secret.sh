#!/usr/bin/env bash
# Replaces the cluster secret while the cluster serves. Each of the three rounds restarts the pods of all shards.
#
#   k8s/scripts/rotate-secret.sh [--new-sqs-keys]
#
# SQS key pairs that derive from the cluster secret are kept, unless you pass --new-sqs-keys because it has leaked.
# If the script is interrupted, run it again. common.sh describes NAMESPACE and the other variables.
set -euo pipefail
source "$(dirname "$0")/common.sh"

[[ $* == "" || $* == --new-sqs-keys ]] || fail "Usage: $0 [--new-sqs-keys]"
pod_spec='.spec.template.spec'

# Usage: store ROUND WORDS. The round is stored with the words, so that a second run knows which of two is the new one.
store() {
  printf '{"metadata": {"annotations": {"falconq.io/rotation-round": %s}}, "data": {"secret": "%s"}}' \
    "$1" "$(printf %s "$2" | base64 | tr -d '\n')" | k patch "secret/$secret" --type merge --patch-file /dev/stdin > /dev/null
}

restart_all() {
  local set
  for set in $sets; do k rollout restart "statefulset/$set"; done
  for set in $sets; do
    k rollout status "statefulset/$set" "--timeout=${timeout}s" || fail "Repair $set, and run this again."
  done
}

# The old secret becomes the SQS secret, which the pods read when the first round restarts them.
keep_sqs_keys() {
  local source own
  # shellcheck disable=SC2016
  source=$(k exec "$name-0" -- sh -c \
    '[ -z "$FALCONQ_SQS_ADDRESS" ] || [ -n "$FALCONQ_SQS_SECRET$FALCONQ_SQS_SECRET_FILE" ] || echo cluster-secret')
  [ -n "$source" ] || return 0
  own=$(k get "statefulset/$name" -o "jsonpath={$pod_spec.containers[0].env[?(@.name=='FALCONQ_SQS_SECRET')].valueFrom.secretKeyRef.name}")
  [ -z "$(k get "secret/$own" --ignore-not-found -o name)" ] || return 0
  printf %s "$1" | k create secret generic "$own" --from-file=secret=/dev/stdin
}

find_cluster
sets=$(cut -d' ' -f2 <<< "$shards")
secret=$(k get "statefulset/$name" -o "jsonpath={$pod_spec.volumes[?(@.name=='secret')].secret.secretName}")
[ -n "$secret" ] || fail "$name has no cluster secret."
round=$(k get "secret/$secret" -o 'jsonpath={.metadata.annotations.falconq\.io/rotation-round}')
words=$(k get "secret/$secret" -o 'jsonpath={.data.secret}' | base64 -d | tr -s '\r\n' ' ')
read -r first second <<< "$words"

for set in $sets; do
  found=$(k get "statefulset/$set" -o 'jsonpath={.spec.updateStrategy.rollingUpdate.partition},{.spec.replicas},{.status.readyReplicas}')
  IFS=, read -r partition replicas ready <<< "$found"
  # A pod that kept the old secret would be refused by all others in the end.
  [ "${partition:-0}" = 0 ] || fail "$set holds pods back from rollouts. Finish the upgrade first."
  [[ -n $round || $ready == "$replicas" ]] || fail "Not all pods of $set are ready. Nothing was changed."
done

case $round in
  "")
    [ -z "$second" ] || fail "$secret holds two secrets. Finish that rotation by hand first, as docs/operate/cluster.md describes."
    [ "$*" = --new-sqs-keys ] || keep_sqs_keys "$first"
    old=$first new=$(head -c 32 /dev/urandom | base64)
    ;;
  1) old=$first new=$second ;;
  *) old=$second new=$first ;;
esac
rounds=("" "$old $new" "$new $old" "$new")
for ((round = ${round:-1}; round <= 3; round++)); do
  say "round $round of 3"
  store "\"$round\"" "${rounds[round]}"
  restart_all
done
store null "$new"
say "all pods use the new secret"
