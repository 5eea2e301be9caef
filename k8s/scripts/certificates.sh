#!/usr/bin/env bash
# Creates or renews the secret falconq-tls for the chart's value tls.existingSecret. Pods need no restart.
#
#   k8s/scripts/certificates.sh DIRECTORY [--host NAME]... [--days DAYS]
#
# DIRECTORY keeps the authority, whose key never enters the cluster. The certificate names the pods of every installed
# shard, and of the first SHARD_COUNT shards. It needs the command falconq.
# common.sh describes NAMESPACE and the other variables.
set -euo pipefail
source "$(dirname "$0")/common.sh"

directory=${1:?name the directory that keeps the authority}
shift

# Pods see a changed secret at different times; with a new authority they would refuse each other meanwhile.
trusted=$(k get "secret/$name-tls" --ignore-not-found -o 'jsonpath={.data.ca\.crt}')
if [ -n "$trusted" ] && ! base64 -d <<< "$trusted" | cmp -s - "$directory/ca.crt"; then
  fail "The secret $name-tls is of another authority than $directory/ca.crt: name the directory that has it."
fi

shards="shard-0 $name 3 $name-peers"$'\n'$(installed_shards)
for ((n = 1; n < ${SHARD_COUNT:-1}; n++)); do shards+=$'\n'"shard-$n $name-shard-$n 3 $name-peers-shard-$n"; done
# kubectl port-forward serves on localhost.
hosts=(--host={localhost,127.0.0.1} "--host=$name.$namespace"{,.svc,.svc.cluster.local})
while read -r _ set members service _; do
  [ -n "$set" ] || continue
  # Five members are named in any case, so that scale.sh needs no new certificate.
  for ((n = 0; n < members || n < 5; n++)); do hosts+=("--host=$set-$n.$service"{,".$namespace.svc"}); done
done <<< "$shards"

[ -e "$directory/ca.crt" ] || falconq certs init --dir "$directory"
falconq certs issue "$name" --dir "$directory" --force "${hosts[@]}" "$@"
k create secret generic "$name-tls" --dry-run=client -o yaml --from-file="ca.crt=$directory/ca.crt" \
  --from-file="tls.crt=$directory/$name.crt" --from-file="tls.key=$directory/$name.key" | k apply --server-side -f -
