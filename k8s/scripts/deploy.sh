#!/usr/bin/env bash
# `make deploy`: creates the namespace and the secrets, applies k8s/ with your image, and sends a test message.
#
#   IMAGE=... [PULL_SECRET=...] [VOLUME_SIZE=...] [STORAGE_CLASS=...] k8s/scripts/deploy.sh
#
# A later run keeps each of these that you leave out. common.sh describes NAMESPACE and the other variables.
set -euo pipefail
NAME=falconq
source "$(dirname "$0")/common.sh"

installed() { k get "${2:-statefulset}/falconq" --ignore-not-found -o "jsonpath={$1}"; }
lacks() { [[ $(k get "$1" 2>&1) == *"(NotFound)"* ]]; }
# Usage: set_field KIND PATH VALUE. It prints a patch, unless the value is empty.
set_field() { [ -z "$3" ] || echo "- {target: {kind: $1}, patch: '- {op: add, path: $2, value: $3}'}"; }

[ -z "${BASE:-}${OVERLAY:-}" ] || fail "make deploy takes no BASE or OVERLAY. Use the chart's values: docs/operate/helm.md"
say_where
pod=.spec.template.spec claim='.spec.volumeClaimTemplates[0].spec'
exists=$(installed .metadata.name) ready=$(installed .status.readyReplicas)
if [[ -n $exists && $(installed '.metadata.labels.app\.kubernetes\.io/managed-by') != make-deploy ]]; then
  fail "falconq was installed there in another way, and this would replace its settings. Update it in that way."
fi
image=${IMAGE:-$(installed "$pod.containers[0].image")}
size=${VOLUME_SIZE:-$(installed "$claim.resources.requests.storage")}
class=${STORAGE_CLASS:-$(installed "$claim.storageClassName")}
pull_secret=${PULL_SECRET:-$(installed '.imagePullSecrets[0].name' serviceaccount)}
[ -n "$image" ] || fail "Name the pushed image: make deploy IMAGE=registry.example/team/falconq-cluster:TAG"
[[ $image$size$class$pull_secret =~ ^[A-Za-z0-9._/:@-]+$ ]] ||
  fail "IMAGE, VOLUME_SIZE, STORAGE_CLASS and PULL_SECRET may have only letters, digits and the characters ._/:@-"

shares_machine=
if [ -n "$exists" ]; then
  [ -n "$(installed "$pod.affinity.podAntiAffinity")" ] || shares_machine=yes
  [[ -z $ready ]] || ! lacks secret/falconq-cluster-secret ||
    fail "The secret falconq-cluster-secret is gone. Restore it, because a new one would split the cluster."
else
  # The class of a claim can't be corrected later.
  [ -z "$class" ] || ! lacks "storageclass/$class" || fail "There is no storage class $class."
  # A tainted control plane takes no pods. A user whose rights end at the namespace sees no machines.
  taints=$(k get nodes -o 'jsonpath={range .items[*]}machine {.spec.taints[*].key}{"\n"}{end}' 2> /dev/null) || true
  if [[ -n $taints && $(grep -vc node-role.kubernetes.io/ <<< "$taints") == 1 ]]; then
    say "the cluster has one machine, so the members will share it, and losing that machine loses the data"
    shares_machine=yes
  fi
  [ ! -t 0 ] || { read -r -p "Install there? [y/N] " answer && [[ $answer == [yY]* ]]; } || fail "Nothing was changed."
fi

work=$(mktemp -d)
trap 'rm -r "$work"; [ -z "${watcher:-}" ] || kill "$watcher" 2> /dev/null || true' EXIT
ln -s "$k8s" "$work/k8s"
cat > "$work/kustomization.yaml" << EOF
namespace: "$namespace"
resources: [k8s]
labels: [{pairs: {app.kubernetes.io/managed-by: make-deploy}}]
patches:
$(
  set_field StatefulSet /spec/template/spec/containers/0/image "\"$image\""
  set_field StatefulSet /spec/template/spec/affinity/podAntiAffinity "${shares_machine:+null}"
  set_field StatefulSet /spec/template/spec/containers/0/resources/requests/cpu "${shares_machine:+50m}"
  set_field StatefulSet /spec/volumeClaimTemplates/0/spec/resources/requests/storage "${size:+\"$size\"}"
  set_field StatefulSet /spec/volumeClaimTemplates/0/spec/storageClassName "${class:+\"$class\"}"
  set_field ServiceAccount /imagePullSecrets "${pull_secret:+[{name: \"$pull_secret\"\}]}"
)
EOF

! lacks "namespace/$namespace" || sed "s/name: falconq/name: \"$namespace\"/" "$k8s/namespace.yaml" | k create -f -
k apply -k "$work" --dry-run=server > /dev/null
for secret in falconq-cluster-secret:secret falconq-admin-token:token; do
  ! lacks "secret/${secret%:*}" || printf %s "$(head -c 32 /dev/urandom | base64)" |
    k create secret generic "${secret%:*}" "--from-file=${secret#*:}=/dev/stdin"
done
k apply -k "$work"
# A rollout waits for each new pod, but after a wrong first install no pod can become ready alone.
[[ -z $exists || -n $ready ]] || k delete pods -l app.kubernetes.io/name=falconq --wait=false

kubectl ${CONTEXT:+"--context=$CONTEXT"} -n "$namespace" get pods -l app.kubernetes.io/name=falconq --watch &
watcher=$!
k rollout status statefulset/falconq "--timeout=${timeout}s" > /dev/null ||
  fail "$(k events --types=Warning | tail -n 5)" "The pods are not ready. Repair the cause, and run this again."
# The last pod has the new image even if the first ones are held back.
k exec falconq-2 -- sh -c "$(cat "$k8s/chart/files/test-message.sh")"
say "FalconQ Cluster serves at http://falconq.$namespace:8080, and docs/operate/helm.md shows how to connect"
