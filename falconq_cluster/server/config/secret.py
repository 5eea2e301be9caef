"""Reads the secrets of a node from a setting or a file.

The value is one secret, or two separated by white space. The node sends the first and accepts both, so a cluster can
rotate its secret one node at a time. A secret that is short enough to guess is refused. No error contains a secret.
"""

from pathlib import Path

from falconq_cluster.common.text import EncodingError, decode

SECRET_CHARS_MIN = 16
"""This is 96 bits in base64. An eavesdropper on the handshake can test guesses offline."""
SECRETS_MAX = 2


def read_secrets(name: str, value: str, file: Path | None) -> tuple[str, ...]:
    """Returns the secrets from the setting `name` or from its file, starting with the one to send.

    The result is empty if neither is set. Raises ValueError.
    """
    if file is None:
        return _parse(value, f"{name} (FALCONQ_{name.upper()})")
    source = f"{name}_file {file}"
    if value:
        raise ValueError(f"{name} and {source} are both given: leave one of them out")
    try:
        secrets = _parse(decode(file.read_bytes(), source), source)
    except OSError as error:
        raise ValueError(f"{source} can't be read: {error.strerror}") from error
    except EncodingError as error:
        raise ValueError(f"{source} is not UTF-8; save it as UTF-8, and write a binary secret in base64") from error
    if not secrets:
        raise ValueError(f"{source} is empty: write the same secret into it on all nodes")
    return secrets


def _parse(text: str, source: str) -> tuple[str, ...]:
    words = tuple(text.split())
    if len(words) > SECRETS_MAX:
        raise ValueError(
            f"{source} has {len(words)} words: write one secret without spaces, or two during a rotation, "
            "starting with the one to send"
        )
    if any(len(word) < SECRET_CHARS_MIN for word in words):
        raise ValueError(
            f"{source} has a secret of fewer than {SECRET_CHARS_MIN} characters, which could be guessed: make one with "
            "'head -c 32 /dev/urandom | base64' and give it to all nodes"
        )
    if len(set(words)) < len(words):
        raise ValueError(f"{source} has the same secret twice: the second one must differ from the first")
    return words
