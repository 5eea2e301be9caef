#!/bin/sh
# Creates the tokens of tokens.yaml and one for backups, and saves each as NAME.token in the current directory.
# It needs the admin token. A token whose file exists keeps its secret, so you can edit the roles and run this again.
# A token that you remove from tokens.yaml ends, so keep one such file for each cluster.
set -eu
umask 077

token() {
  name=$1
  shift
  [ -s "$name.token" ] || head -c 32 /dev/urandom | base64 >"$name.token"
  # With --json, the token's keys for SQS are not printed either.
  falconq token create "$name" --secret-file "$name.token" --replace --set tokens.sh --json "$@" >/dev/null
}

existing=$(falconq token list --json)
declared=$(printf %s "$existing" | python3 -c '
import json, re, shlex, sys, yaml
declared = yaml.safe_load(open(sys.argv[1], "rb"))["tokens"]["declared"] or {}
for token in json.load(sys.stdin):
    if token.get("tokenSet") == "tokens.sh" and token["name"] not in (*declared, "backup"):
        print(shlex.join(["falconq", "token", "withdraw", token["name"]]))
for name, token in declared.items():
    if token.keys() - {"quotas"} != {"roles"}:
        sys.exit(f"the token {name} needs roles, and may also have quotas, but nothing else")
    options = [f"--role={role}" for role in token["roles"]]
    for quota, most in token.get("quotas", {}).items():
        options += ["--" + re.sub("[A-Z]", r"-\g<0>", quota).lower(), str(most)]
    print(shlex.join(["token", name, *options]))
' "$(dirname "$0")/tokens.yaml")
eval "$declared"
token backup --role admin
