"""The part of the rule for room (machine/room/) that a node decides by itself, before it proposes a write.

The machine can't know a token's quota, the free space of the disks, or the writes that never reached the log.

- `waits` remembers which writes were refused. The status and the alerts show that, and a write that would wait for
  itself is recognised by it.
- `claims` finds the room that a write frees, and `overdrafts` lends room beyond the reserve of a token's quota.
- `passes` bounds the writes that may pass a limit which open flows have filled.
- `fill` says how full a topic is.
"""
