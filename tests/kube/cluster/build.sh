#!/usr/bin/env bash
# Builds an image from an unchanged Dockerfile, and loads it into the running cluster. Run prepare.sh first.
#
#   build.sh node TAG [SOURCE]      builds localhost/falconq-cluster:TAG from the directory SOURCE, or from this repository
#   build.sh app TAG SOURCE         builds localhost/falconq-app:TAG on the production files' image, with the builder.py in SOURCE
#
# If no cluster runs, the next one loads the image when it starts.
set -euo pipefail
source "$(dirname "$0")/common.sh"

tag=${2:?name the kind of image and its tag, such as: node test}
source=${3:-$repository}
node=localhost/falconq-cluster:$tag
certificates=/etc/ssl/certs/ca-certificates.crt

# Builds a stand-in for the official image on which this Dockerfile is based. An earlier release may name another one.
build_base_of() {
  local base folder=$KUBE_DIR/base
  base=$(sed -n 's/^FROM \([^ ]*\)$/\1/p' "$1")
  ! builder images "localhost/$base" > /dev/null 2>&1 || return 0
  mkdir -p "$folder"
  "$repository/tests/deploy/base.sh" "$base" "$folder/root.tar"
  printf 'FROM scratch\nADD root.tar /\nENV PATH=/usr/local/bin:/usr/sbin:/usr/bin\n' > "$folder/Dockerfile"
  build_image "localhost/$base" "$folder"
  rm -r "$folder"
}

case $1 in
  node)
    image=$node
    build_base_of "$source/deploy/docker/Dockerfile"
    # pip trusts the authorities that this machine trusts.
    build_image "$image" --layers -v "$certificates:$certificates:ro" -f "$source/deploy/docker/Dockerfile" "$source"
    ;;
  app)
    image=localhost/falconq-app:$tag
    worker=localhost/falconq-worker:$tag
    build_base_of "$repository/deploy/production/worker/Dockerfile"
    build_image "$worker" -v "$certificates:$certificates:ro" -f "$repository/deploy/production/worker/Dockerfile" \
      --build-context "client=$repository/clients/python" --build-context "package=$repository/falconq_cluster" "$source"
    build_image "$image" -v "$certificates:$certificates:ro" --build-arg "WORKER=$worker" -f "$here/app.Dockerfile" "$source"
    ;;
  *) sed -n '2,7p' "$0" >&2; exit 2 ;;
esac
archive=$KUBE_DIR/images/$1-$tag.tar
id=$(builder images --no-trunc --format '{{.ID}}' "$image")
if [[ ! -e $archive || $id != "$(cat "$archive.id" 2> /dev/null)" ]]; then
  save_image "$image" "$archive"
  [ ! -e "$KUBE_DIR/state/ready" ] || "$here/cluster.sh" load "$archive"
  echo "$id" > "$archive.id"
fi
echo "Built $image in $SECONDS s."
