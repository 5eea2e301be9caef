"""Consensus: PySyncObj runs the algorithm, and this folder does all its I/O.

Labels such as P4 refer to the rules in docs/internals/protocol.md. Labels such as S2 and L1 refer to the library's bugs
in docs/internals/pysyncobj.md. These terms are used throughout the package:
- The *library* is PySyncObj, and a *frame* is one message between two members.
- A *step* is one round of the driver: it handles received frames, ticks the library, applies entries and starts a sync.
- The *record* is the replicated list of the members, each with the id of its disk. A disk in that list is *on record*.
- A member *counts* if its votes and acknowledgements count toward a quorum, which requires its disk to be on record.
- A cluster is *forming* (bootstrapping) until the entry that creates its first record is applied.
"""
