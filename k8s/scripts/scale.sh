#!/usr/bin/env bash
# Changes the number of members of each shard while it serves: to five from three, or to three from five.
#
#   k8s/scripts/scale.sh COUNT COMMAND...     COMMAND installs the chart with COUNT members
#
# If it is interrupted, run it again with the same arguments. common.sh describes NAMESPACE and the other variables.
set -euo pipefail
source "$(dirname "$0")/common.sh"

[[ $# -ge 2 && $1 == [35] ]] || fail "Name three or five members, and the command that installs them: $0 5 helm upgrade ..."
count=$1
shift

# The functions below work on one shard: "set" is its StatefulSet, which has "have" members and should have "want".
# Usage: each_shard FUNCTION
each_shard() {
  while read -r -u 3 shard set want service _; do
    have=$(awk -v set="$set" '$2 == set {print $3}' <<< "$installed")
    "$1"
  done 3<<< "$wanted"
}

cluster() { k exec "$set-0" -- falconq cluster "$@"; }
# A cluster of several shards changes members only when the shard is named.
change() { if [[ $wanted == *$'\n'* ]]; then cluster "$@" --shard "$shard"; else cluster "$@"; fi; }
are_serving() { status=$(cluster status) && [ "$(grep -Ec "^$set-[0-$(($1 - 1))] +(leader|follower) " <<< "$status")" = "$1" ]; }
is_gone() { status=$(cluster status) && ! grep -q "^$1 " <<< "$status"; }

check() {
  if [ -z "$have" ]; then
    # An earlier run ended after it had removed the StatefulSet, and left its pods.
    status=$(cluster status) || fail "$set is not installed in the namespace $namespace. Install it first."
    [ "$(grep -c "^$set-" <<< "$status")" = "$want" ] || fail "Finish the earlier run first, with the same arguments."
  elif ((have > want)); then
    for ((n = want; n < have; n++)); do leaving+=" $set-$n"; done
  fi
}

grow() {
  wait_until "the first $have members of $set serve" are_serving "$have"
  for ((n = have; n < want; n++)); do change add "$set-$n=$set-$n.$service:7000"; done
}

shrink() {
  replicas=$(k get "statefulset/$set" -o 'jsonpath={.spec.replicas}')
  for ((n = have - 1; n >= want; n--)); do
    # The pod stops first: it then sends its clients elsewhere and finishes their requests, which a removed node can't.
    if ((n < replicas)); then
      wait_until "the first $n members of $set serve" are_serving "$n"
      k scale "statefulset/$set" "--replicas=$n"
    fi
    k wait --for=delete "pod/$set-$n" "--timeout=${timeout}s"
    is_gone "$set-$n" || change remove "$set-$n"
    wait_until "$set-$n is no member" is_gone "$set-$n"
    # A removed disk is refused for good, so it would keep the cluster from growing again.
    delete "pvc/data-$set-$n" --ignore-not-found
  done
}

change_members() {
  if ((${have:-$want} < want)); then grow; elif ((${have:-$want} > want)); then shrink; fi
}

# The number of members is in the selector, which can't be changed. The pods go on, and the next StatefulSet adopts them.
release_pods() {
  ((${have:-$want} == want)) || delete "statefulset/$set" --cascade=orphan
  for pod in $(k get pod "$set-"{0..4} --ignore-not-found -o name); do
    k label "$pod" "falconq.io/members=$want" --overwrite
  done
}

await_rollout() {
  # A new StatefulSet knows no earlier revision, so "rollout status" alone would not wait for the pods that it adopted.
  k wait "statefulset/$set" "--for=jsonpath={.status.updatedReplicas}=$want" "--timeout=${timeout}s"
  k rollout status "statefulset/$set" "--timeout=${timeout}s"
  wait_until "all members of $set serve" are_serving "$want"
  say "$want members serve in $set"
}

# The peers' Services tell the shards, because an interrupted run may have removed their StatefulSets.
shards_with() {
  k get services -o 'jsonpath={range .items[*]}{.metadata.name},{.spec.selector.falconq\.io/shard}{"\n"}{end}' |
    awk -F, -v name="$name" -v count="$1" '
      $1 == name "-peers" {print "shard-0", name, count, $1}
      $1 == name "-peers-" $2 {print $2, name "-" $2, count, $1}'
}

wanted=$(shards_with "$count")
[ -n "$wanted" ] || fail "The namespace $namespace has no cluster $name. Set NAMESPACE and NAME."
say_where
installed=$(installed_shards)
leaving=
each_shard check
if [ -n "$leaving" ]; then
  read -r -p "These members will be removed, and their volumes deleted:$leaving. Type remove to go on: " answer || true
  [ "$answer" = remove ] || fail "Nothing was changed."
fi
each_shard change_members
each_shard release_pods
say "applying the new size: the old pods restart one by one, with the new list of members"
"$@"
each_shard await_rollout
