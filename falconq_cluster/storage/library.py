"""LevelDB for Python, from the package that has it ready for this interpreter.

Rules:
- Both packages have the same names, and read each other's files.
"""

import sys

if sys.version_info >= (3, 13):  # plyvel has no wheels for these, and would need a compiler; its fork has them.
    import plyvel_next as plyvel
else:
    import plyvel

__all__ = ("plyvel",)
