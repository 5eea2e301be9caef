#!/bin/sh
# Creates the tokens of tokens.yaml and one for backups, and saves each as NAME.token in the current directory.
# It needs the admin token. A token whose file exists keeps its secret, so you can edit the roles and run this again.
set -eu
umask 077

token() {
  name=$1
  shift
  [ -s "$name.token" ] || head -c 32 /dev/urandom | base64 >"$name.token"
  # With --json, the token's keys for SQS are not printed either.
  falconq token create "$name" --secret-file "$name.token" --replace --json "$@" >/dev/null
}

declared=$(python3 -c '
import shlex, sys, yaml
for name, token in yaml.safe_load(sys.stdin)["tokens"]["declared"].items():
    if token.keys() != {"roles"}:
        sys.exit(f"tokens.sh sets only roles; create the token {name} with falconq token create")
    print(shlex.join(["token", name, *(f"--role={role}" for role in token["roles"])]))
' <"$(dirname "$0")/tokens.yaml")
eval "$declared"
token backup --role admin
