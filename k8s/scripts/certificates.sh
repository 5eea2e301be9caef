#!/usr/bin/env bash
# Creates or renews the secret falconq-tls for the component tls-secret, without cert-manager. Pods need no restart.
#
#   k8s/scripts/certificates.sh DIRECTORY [--host NAME]... [--days DAYS]
#
# DIRECTORY keeps the authority, whose key never enters the cluster. It needs: pip install 'falconq-cluster[certs]'
set -euo pipefail

directory=${1:?name the directory that keeps the authority}
shift

k() { kubectl -n falconq "$@"; }

# Pods see a changed secret at different times; with a new authority they would refuse each other meanwhile.
trusted=$(k get secret/falconq-tls --ignore-not-found -o 'jsonpath={.data.ca\.crt}')
if [ -n "$trusted" ] && ! base64 -d <<< "$trusted" | cmp -s - "$directory/ca.crt"; then
  echo "The secret falconq-tls is of another authority than $directory/ca.crt: name the directory that has it." >&2
  exit 1
fi

[ -e "$directory/ca.crt" ] || falconq certs init --dir "$directory"
falconq certs issue falconq --dir "$directory" --force \
  --host=falconq.falconq{,.svc,.svc.cluster.local} --host=falconq-{0..4}.falconq-peers{,.falconq.svc} "$@"
k create secret generic falconq-tls --dry-run=client -o yaml --from-file="ca.crt=$directory/ca.crt" \
  --from-file="tls.crt=$directory/falconq.crt" --from-file="tls.key=$directory/falconq.key" | k apply --server-side -f -
