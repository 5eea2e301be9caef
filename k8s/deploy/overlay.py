"""Writes the user's overlay, and edits it as text, so that the user's own changes and comments stay."""

from __future__ import annotations

import os
import re
from pathlib import Path

from kubectl import DeployError

K8S = Path(__file__).resolve().parents[1]
IMAGE = re.compile(
    r"(?P<newName>(?:[A-Za-z0-9.-]+(?::\d+)?/)?[a-z0-9][a-z0-9._/-]*)"
    r"(?::(?P<newTag>\w[\w.-]{0,127}))?(?:@(?P<digest>sha256:[0-9a-f]{64}))?",
    re.ASCII,
)
IMAGE_ENTRY = re.compile(r"^( *)- name: [\"']?falconq-cluster[\"']? *(?:#.*)?\n(?:\1  \w.*\n)*", re.MULTILINE)
TEMPLATE = """\
# `make deploy` wrote this file, and it is yours to edit: later runs change only the image and the pull secret.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: "{namespace}"
resources:
  - {base}
# List monitoring and backup before the components that secure the cluster.
components:
{components}
transformers:
  - {certificate_namespace}
configMapGenerator:
  - name: falconq
    behavior: merge
    literals:
      - FALCONQ_LOG_LEVEL=info
images:
  - name: falconq-cluster
"""
ACCOUNT_PATCH = """\
- target: {{kind: ServiceAccount, name: falconq}}
  patch: |-
    - {{op: add, path: /imagePullSecrets, value: [{{name: "{name}"}}]}}
"""


def new_overlay(directory: Path, *, namespace: str, base: str, components: list[str]) -> str:
    def path(name: str) -> str:
        return os.path.relpath(K8S / name, directory.resolve())

    return TEMPLATE.format(
        namespace=namespace,
        base=path(f"overlays/{base}"),
        components="\n".join(f"  - {path(f'components/{name}')}" for name in components),
        certificate_namespace=path("certificate-namespace"),
    )


def with_image(text: str, image: str) -> str:
    parts = IMAGE.fullmatch(image)
    if parts is None:
        raise DeployError(f"IMAGE is {image!r}; write an image such as registry.example/team/falconq-cluster:1.0.")
    fields = {name: value for name, value in parts.groupdict().items() if value}
    if len(fields) == 1:
        fields["newTag"] = "latest"
    entry = "- name: falconq-cluster\n" + "".join(f'  {name}: "{value}"\n' for name, value in fields.items())
    found = IMAGE_ENTRY.search(text)
    if found is None:
        if re.search(r"\bname: [\"']?falconq-cluster(?![\w-])", text):
            raise DeployError(
                "The overlay's image is in a form that this command can't edit. Set it there, without IMAGE."
            )
        return _with_item(text, "images", entry)
    return text[: found.start()] + _indented(entry, found[1]) + text[found.end() :]


def with_volumes(text: str, *, size: str | None, storage_class: str | None) -> str:
    values = {"resources/requests/storage": size, "storageClassName": storage_class}
    operations = "".join(
        f'    - {{op: add, path: /spec/volumeClaimTemplates/0/spec/{path}, value: "{value}"}}\n'
        for path, value in values.items()
        if value
    )
    patch = f"- target: {{kind: StatefulSet}}\n  patch: |-\n{operations}"
    return _with_item(text, "patches", patch) if operations else text


def with_pull_secret(text: str, name: str) -> str:
    """The nodes, the backup job and the scripts' pods all use the service account that gets the secret."""
    earlier = re.search(r"path: /imagePullSecrets, value: \[\{name: \"([^\"]*)\"", text)
    if earlier is not None:
        return text[: earlier.start(1)] + name + text[earlier.end(1) :]
    return _with_item(text, "patches", ACCOUNT_PATCH.format(name=name))


def _with_item(text: str, key: str, item: str) -> str:
    """Puts an item first in a top-level list, which is added if it is missing."""
    if not re.search(rf"^{key}:", text, re.MULTILINE):
        return f"{text}{key}:\n{_indented(item, '  ')}"
    found = re.search(rf"^{key}: *(?:#.*)?\n(?: *(?:#.*)?\n)*(?=( *)- )", text, re.MULTILINE)
    if found is None:
        raise DeployError(f"The overlay's {key} are in a form that this command can't edit. Add this to them:\n{item}")
    return text[: found.end()] + _indented(item, found[1]) + text[found.end() :]


def _indented(lines: str, indent: str) -> str:
    return "".join(f"{indent}{line}\n" for line in lines.splitlines())
