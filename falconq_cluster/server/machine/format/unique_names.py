"""The names of the rows in the table of unique keys.

A unique key belongs to a partition key, so its row is named by both. A row from before cluster version 15 has the
unique key alone as its name. The other names begin with an id and NUL, which no unique key may.
"""

import re

RESERVED_NAME = re.compile(r"[0-9]+\.[0-9]+\0")
OLDER_NAME = re.compile(r"[1-9][0-9]*\.[0-9]+\0")
"""The row of a superseded job is named by this prefix, which has the job's id, followed by the name of its key."""


def key_name(unique_key: str, partition_key: str | None) -> str:
    """Returns the name of a key's row. Without a partition key, that is the prefix of the names for all of them."""
    return f"0.0\0{len(unique_key)} {unique_key}{partition_key or ''}"
