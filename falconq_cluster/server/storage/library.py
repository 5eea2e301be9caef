"""Imports the LevelDB binding, `plyvel` or `plyvel_next`, whichever is prebuilt for this interpreter.

Rules:
- Both packages have the same API, and read each other's files.
"""

from falconq_cluster.common.node_requirements import LEVELDB

if LEVELDB == "plyvel_next":
    import plyvel_next as plyvel
else:
    import plyvel

__all__ = ("plyvel",)
