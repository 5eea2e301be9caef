# What the scripts of this folder share. KUBE_DIR holds the programs (tools/bin), the images and the cluster's state.
# shellcheck shell=bash

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
repository=$(realpath "$here/../../..")
KUBE_DIR=$(realpath -m "${KUBE_DIR:-$repository/build/kube}")
export KUBE_DIR

# With chroot isolation, a build creates no cgroup and no network.
builder() { BUILDAH_ISOLATION=chroot unshare --mount buildah --root "$KUBE_DIR/build" --runroot "$KUBE_DIR/build-run" "$@"; }

# Usage: build_image NAME [OPTION]... DIRECTORY
build_image() { builder build --quiet --format docker --pull-never -t "$@" > /dev/null; }

# Usage: save_image NAME ARCHIVE
save_image() { rm -f "$2.part" && builder push --quiet "$1" "docker-archive:$2.part:$1" && mv "$2.part" "$2"; }
