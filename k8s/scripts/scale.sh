#!/usr/bin/env bash
# Gives the cluster as many members as an overlay has, while it serves: five instead of three, or three instead of five.
#
#   k8s/scripts/scale.sh OVERLAY
#
# If it is interrupted, run it again with the same overlay. TIMEOUT is the number of seconds for each wait.
set -euo pipefail

overlay=${1:?name the overlay with the members that you want, such as k8s/overlays/five}
timeout=${TIMEOUT:-900}
timeout=${timeout%s}

k() { kubectl -n falconq "$@"; }
say() { printf '== %s\n' "$*"; }
fail() { echo "$*" >&2; exit 1; }

# Runs "falconq cluster ..." in the first pod, with that pod's port, authority and admin token: no secret leaves it.
cluster() {
  # shellcheck disable=SC2016
  k exec falconq-0 -- sh -ec '
    address=${FALCONQ_ADMIN_ADDRESS:-$FALCONQ_HTTP_ADDRESS}
    export FALCONQ_URL="http${FALCONQ_HTTP_CERT_FILE:+s}://${FALCONQ_HTTP_ADVERTISE%:*}:${address##*:}"
    [ -z "$FALCONQ_RAFT_CA_FILE" ] || export FALCONQ_CA_FILE="$FALCONQ_RAFT_CA_FILE"
    [ -z "$FALCONQ_ADMIN_TOKEN_FILE" ] || read -r FALCONQ_TOKEN _ < "$FALCONQ_ADMIN_TOKEN_FILE" || true
    export FALCONQ_TOKEN
    exec falconq cluster "$@"' sh "$@"
}

# These two judge the table in $status.
are_serving() { [ "$(grep -Ec "^falconq-[0-$(($1 - 1))] +(leader|follower) " <<< "$status")" = "$1" ]; }
is_gone() { ! grep -q "^$1 " <<< "$status"; }

wait_until() {
  local what=$1 end=$((SECONDS + timeout))
  shift
  say "waiting until $what"
  until status=$(cluster status) && "$@"; do
    ((SECONDS < end)) || fail "$status"$'\n'"Gave up after $timeout s. Repair the cause, and run this again."
    sleep 1
  done
}

grow() {
  wait_until "the first $have members serve" are_serving "$have"
  for ((n = have; n < want; n++)); do cluster add "falconq-$n=falconq-$n.falconq-peers:7000"; done
}

shrink() {
  read -r -p "The members from falconq-$want on will be removed, and their volumes deleted. Type remove to go on: " answer
  [ "$answer" = remove ] || fail "Nothing was changed."
  replicas=$(k get statefulset/falconq -o 'jsonpath={.spec.replicas}')
  for ((n = have - 1; n >= want; n--)); do
    # The pod stops first: it then sends its clients elsewhere and finishes their requests, which a removed node can't.
    if ((n < replicas)); then
      wait_until "the first $n members serve" are_serving "$n"
      k scale statefulset/falconq "--replicas=$n"
    fi
    k wait --for=delete "pod/falconq-$n" "--timeout=${timeout}s"
    status=$(cluster status)
    is_gone "falconq-$n" || cluster remove "falconq-$n"
    wait_until "falconq-$n is no member" is_gone "falconq-$n"
    # A removed disk is refused for good, so it would keep the cluster from growing again.
    k delete "pvc/data-falconq-$n" --ignore-not-found
  done
}

want=$(kubectl kustomize "$overlay" | sed -n 's|^ *falconq.io/members: "\([0-9]*\)"$|\1|p' | sort -u)
[[ $want == [35] ]] || fail "$overlay has ${want:-no} members; this is for three or five"
have=$(k get statefulset/falconq --ignore-not-found -o 'jsonpath={.spec.selector.matchLabels.falconq\.io/members}')

if [ -z "$have" ]; then
  # An earlier run ended after it had removed the StatefulSet.
  status=$(cluster status)
  [ "$(grep -c '^falconq-' <<< "$status")" = "$want" ] || fail "Finish the earlier run first, with its overlay."
elif ((have != want)); then
  if ((have < want)); then grow; else shrink; fi
  # The number of members is in the selector, which can't be changed. The pods go on, and the next StatefulSet adopts them.
  k delete statefulset/falconq --cascade=orphan
fi
k label pod -l app.kubernetes.io/name=falconq "falconq.io/members=$want" --overwrite

say "applying $overlay: the old pods restart one by one, with the new list of members"
kubectl apply -k "$overlay"
# A new StatefulSet knows no earlier revision, so "rollout status" alone would not wait for the pods that it adopted.
k wait statefulset/falconq "--for=jsonpath={.status.updatedReplicas}=$want" "--timeout=${timeout}s"
k rollout status statefulset/falconq "--timeout=${timeout}s"
wait_until "all members serve" are_serving "$want"
say "$want members serve. From now on apply $overlay"
