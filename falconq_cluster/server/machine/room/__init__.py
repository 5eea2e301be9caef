"""The rule for room: a limit refuses new work, and gives the work that was accepted a reserve in which to end (P29).

Say that the work queue `rows` may hold 1,000 jobs. A publish from outside is *new work*, and is refused at 1,000. A job
of `imports` that forwards to `rows` is *accepted work*. If that were refused too, a full pipeline could never empty
itself, so it may go beyond the limit, into the *reserve*. Beyond the reserve it is refused, and its worker waits. Such
a wait loses nothing and is no fault, so the rule gets no further exceptions.

- `rule` has the arithmetic: whether a write with a `Claim` fits under one limit. It knows no topic, and the broker uses
  it for tokens' quotas and for disks as well (broker/room/).
- `admission` and `quota_refusals` say what counts toward a topic's retention and its quotas, and `remedies` what a
  refusal advises.
- `credit` lets a forward use the room of the jobs that it acknowledges.
- `paused_backlog` keeps one key's backlog from holding back the other keys.
- `later_stages` keeps the results of open flows from blocking those flows. Its `refusal_of_jobs` is the entry point.
"""
