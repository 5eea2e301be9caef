#!/bin/sh
# Lets the pods of another namespace use the Helm release `falconq`. Run it again after the CA or a token has changed.
#
#   connect.sh NAMESPACE [TOKEN]...
#
# It admits the namespace in the network policy, and gives it the ConfigMap falconq-ca and a secret falconq-TOKEN-token
# for each token. The nodes' private key stays where it is. Running Python programs read the new files by themselves.
set -eu
namespace=${1:?name the namespace of your application, and then its tokens}
shift

# Usage: copy SECRET KEY KIND... The value passes through no file and no argument.
copy() {
  value=$(kubectl -n falconq get secret "$1" -o "go-template={{index .data \"$2\" | base64decode}}")
  key=$2
  shift 2
  printf %s "$value" | kubectl -n "$namespace" create "$@" --from-file="$key=/dev/stdin" --dry-run=client -o yaml |
    kubectl -n "$namespace" apply --server-side --force-conflicts -f -
}

kubectl get namespace "$namespace" >/dev/null 2>&1 || kubectl create namespace "$namespace"
kubectl label --overwrite namespace "$namespace" falconq.io/clients=true
# The chart never deletes a secret that it has created, so the values may have replaced the one with the default name.
tls=$(kubectl -n falconq get statefulset falconq -o 'jsonpath={.spec.template.spec.volumes[?(@.name=="tls")].secret.secretName}')
copy "${tls:?the release has no TLS; set tls.enabled in values.yaml}" ca.crt configmap falconq-ca
for name; do
  secret=$(kubectl -n falconq get configmap falconq-setup -o "go-template={{with index .data \"secret-of-$name\"}}{{.}}{{end}}")
  copy "${secret:?the release declares no token $name; add it to tokens.yaml, and upgrade the release}" token secret generic "falconq-$name-token"
done
