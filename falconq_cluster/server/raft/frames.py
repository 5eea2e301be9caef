"""Every message between two members, as data.

Rules:
- A frame is a MessagePack array whose first element is its tag.
- Tags and the order of fields are never reused or changed; new fields go to the end, with a default. A new frame is
  sent only from the cluster version on in which every member knows it (P18).
- `changes` is left out while members have never changed.
- A frame that cannot be decoded raises `FrameError`, which closes the connection.
"""

import msgspec

from falconq_cluster.server.config.shards import FIRST_SHARD
from falconq_cluster.server.machine.format.cluster_rows import MemberChanges
from falconq_cluster.server.machine.room.rule import Depth

PROTOCOL_VERSION = 1


class FrameError(ValueError):
    """The bytes are not a frame of this protocol; the message says why."""


class Frame(msgspec.Struct, frozen=True, array_like=True, gc=False, tag_field="kind"):
    """The base class of all frames."""


class Hello(Frame, frozen=True, tag=1):
    """Introduces the sender of a new connection, once it has proven that it has the shared secret."""

    node: str
    cluster_id: str
    """Empty while the sender has not applied `formed`."""
    disk_id: str
    forming: bool
    restore_id: str
    """Id of the recovered or restored data that the sender brings to, or used for, forming the cluster; "" for none."""
    members: dict[str, str]
    """member -> disk id on record, as the sender has applied it ("" for none). While forming: the members in the
    sender's settings, each with ""."""
    record_index: int
    """Log index of the entry that last changed `members`; 0 while forming."""
    wall_ms: int
    version: int = PROTOCOL_VERSION
    http_address: str = ""
    """The sender's address for clients, shown by /v1/cluster."""
    log_time_ms: int = 0
    elapsed_ms: int = 0
    """The sender's clock readings (P11), 0 when it has none."""
    retired: tuple[str, ...] = ()
    """Ids of the replaced disks, as far as the sender has applied the log."""
    elapsed_term: int = 0
    """Term of the leader that made the reading of elapsed time."""
    reads_version: int = 1
    """The latest cluster version that the sender can read (P18)."""
    cluster_version: int = 1
    """The cluster's version, as the sender has applied it."""
    release: str = ""
    started_ms: int = 0
    """Wall clock of the sender when its process started; differs between processes on copies of one disk."""
    changes: MemberChanges | None = None
    """The online membership changes of the same record as `members`. It is None if there were none."""
    unused: bool = False
    """It keeps `shard` in its place."""
    shard: str = FIRST_SHARD
    """The Raft group to which all frames of this connection belong; left out for the first."""


class AppendEntries(Frame, frozen=True, tag=2):
    """Log entries after (`previous_index`, `previous_term`), or a heartbeat when there are none."""

    term: int
    epoch: int
    """How often the leader has reset replication to this peer. The reply echoes it, so no reset is done twice (L1)."""
    previous_index: int
    previous_term: int
    commit_index: int
    entries: list[tuple[bytes, int, int]]
    """(command, index, term), contiguous."""


class AppendReply(Frame, frozen=True, tag=3):
    """The synced entries that a follower holds after an AppendEntries."""

    term: int
    epoch: int
    next_index: int
    reset: bool
    success: bool
    applied_index: int
    applied_hash: bytes
    """Rolling hash of all changes that the sender's machine wrote up to `applied_index` (P18)."""


class RequestVote(Frame, frozen=True, tag=4):
    term: int
    last_index: int
    last_term: int
    is_transfer: bool


class Vote(Frame, frozen=True, tag=5):
    """The sender's vote, and its clock readings (P11), 0 when it has none."""

    term: int
    log_time_ms: int = 0
    elapsed_ms: int = 0
    elapsed_term: int = 0
    """Term of the leader that made the reading of elapsed time."""


class PreVote(Frame, frozen=True, tag=6):
    """Asks whether the receiver would vote for the sender at `term`; changes nothing at the receiver."""

    term: int
    last_index: int
    last_term: int
    round: int


class PreVoteReply(Frame, frozen=True, tag=7):
    """Whether the sender would vote, and its clock readings (P11), 0 when it has none."""

    term: int
    round: int
    granted: bool
    log_time_ms: int = 0
    elapsed_ms: int = 0
    elapsed_term: int = 0
    """See `Vote`."""
    pace_ms: int = 0
    """How long the sender's syncs take, so that the candidate waits for its vote (P7)."""


NO_ROUND = 0
"""The round number of a keepalive that needs no reply. A reply with this number confirms no read."""


class Keepalive(Frame, frozen=True, tag=8):
    """Shows that the leader is alive, and carries its clock readings (P11); promises nothing about the log."""

    term: int
    round: int
    log_time_ms: int
    elapsed_ms: int = 0
    excess_ms: int | None = None
    """How far the reading of log time is above the wall clocks of a majority; None if the leader can't tell."""
    others_pace_ms: int | None = None
    others_lag_ms: int = 0
    """The pace and the lag (see pace.py) of the fastest majority that excludes the receiver.

    The pace is None if there is no such majority.
    """
    echo_ms: int = 0
    """The `sent_ms` of the receiver's last reply, plus the time since that arrived. It is 0 without one."""
    is_outrun: bool = False
    """Whether entries are committed that the receiver has not acknowledged."""


class KeepaliveReply(Frame, frozen=True, tag=9):
    term: int
    round: int
    wall_ms: int = 0
    pace_ms: int = 0
    lag_ms: int = 0
    sent_ms: int = 0
    """The sender's monotonic time."""


class StaleTerm(Frame, frozen=True, tag=10):
    """Answers an AppendEntries or Keepalive of a lower term (P6)."""

    term: int


class TimeoutNow(Frame, frozen=True, tag=11):
    """Asks the receiver to campaign at once: the leader transfers leadership to it."""

    term: int


class Status(Frame, frozen=True, tag=12):
    """The changing fields of a Hello, sent whenever one of them changes."""

    cluster_id: str
    forming: bool
    restore_id: str
    members: dict[str, str]
    record_index: int
    wall_ms: int
    heard_all: bool
    """Whether the sender hears every configured member, all of them forming (P5)."""
    retired: tuple[str, ...] = ()
    is_disk_low: bool = False
    """Whether the sender has no room for new messages."""
    changes: MemberChanges | None = None
    is_repairing: bool = False
    """Whether the sender's store is damaged (P27); left out unless it is."""
    reserve_used: int = 0
    """How many halves of the sender's reserve of disk space are used up. The field is not encoded when it is 0."""

    @property
    def disk_depth(self) -> Depth:
        return Depth(min(Depth.RESERVE + max(self.reserve_used, 0), Depth.BEYOND) if self.is_disk_low else 0)


class Forward(Frame, frozen=True, tag=13):
    """A command of the sender for the leader's log (P9)."""

    epoch: int
    sequence: int
    command: bytes


class Expected(Frame, frozen=True, tag=14):
    """The leader needs `sequence` next from this origin; it dropped the command that came instead."""

    term: int
    epoch: int
    sequence: int


class Propose(Frame, frozen=True, tag=15):
    """A command without a sequence (one that opens an origin); repeated until it is applied."""

    command: bytes


class FreshIndexQuery(Frame, frozen=True, tag=16):
    """Asks for the leader's current commit index."""

    round: int


class FreshIndex(Frame, frozen=True, tag=17):
    round: int
    term: int
    index: int


class SnapshotOffer(Frame, frozen=True, tag=18):
    """The leader's log no longer has the receiver's next entry: the receiver must pull a snapshot."""

    term: int
    index: int
    """At least this index will be in the snapshot."""


class SnapshotFetch(Frame, frozen=True, tag=19):
    """Bulk: asks for `count` chunks of a transfer, from `number` on; number 0 starts it, and count 0 keeps it open."""

    transfer_id: int
    number: int
    count: int = 1


class SnapshotChunk(Frame, frozen=True, tag=20):
    """Bulk: consecutive pairs of the store. The last chunk may be empty, and its digest covers the whole snapshot."""

    transfer_id: int
    number: int
    index: int
    term: int
    """(index, term) that the snapshot has applied."""
    pairs: list[tuple[bytes, bytes]]
    is_last: bool
    digest: bytes
    """blake2b-128 of all pairs so far."""
    seal: bytes = b""
    """blake2b-128 of `number`, `index`, `term`, `is_last` and `digest`."""


class SnapshotFailed(Frame, frozen=True, tag=21):
    """Bulk: the transfer failed; the receiver may start another."""

    transfer_id: int
    reason: str


class SnapshotInstalled(Frame, frozen=True, tag=22):
    term: int
    index: int


class HashQuery(Frame, frozen=True, tag=23):
    """Asks for the rolling hash at `index`."""

    index: int


class HashReply(Frame, frozen=True, tag=24):
    index: int
    digest: bytes
    """Empty when the sender no longer has it."""


class Diverged(Frame, frozen=True, tag=25):
    """The receiver's changes up to `index` differ from a majority's: it must ask all members, and stop if so."""

    index: int
    term: int = 0
    """The term that the sender leads."""


class ReadIndexQuery(Frame, frozen=True, tag=26):
    """Asks for the commit index, once a quorum has confirmed that the receiver leads (P17)."""

    round: int
    """Starts at random in each process, so that no reply to an earlier process matches."""


class ReadIndex(Frame, frozen=True, tag=27):
    round: int
    index: int


class TransferWanted(Frame, frozen=True, tag=28):
    """Asks the leader to transfer leadership to another member."""

    to: str


class Bulletin(Frame, frozen=True, tag=29):
    """What the sender has to tell operators (node/monitoring/gossip.py); consensus only carries it."""

    content: bytes


class LinkProbe(Frame, frozen=True, tag=30):
    """Asks another follower in this term to echo the padding, which measures the link in both directions (P7)."""

    term: int
    began_ms: int
    """The sender's monotonic time at the first probe of this comparison."""
    padding: bytes


class LinkEcho(Frame, frozen=True, tag=31):
    began_ms: int
    last_index: int
    padding: bytes


class ReplaceLeader(Frame, frozen=True, tag=32):
    """The leader of this term has a much slower link than a majority has without it, so the successor campaigns."""

    term: int
    leader: str
    successor: str


AnyFrame = (
    Hello | AppendEntries | AppendReply | RequestVote | Vote | PreVote | PreVoteReply | Keepalive | KeepaliveReply |
    StaleTerm
    | TimeoutNow | Status | Forward | Expected | Propose | FreshIndexQuery | FreshIndex | SnapshotOffer | SnapshotFetch
    | SnapshotChunk | SnapshotFailed | SnapshotInstalled | HashQuery | HashReply | Diverged
    | ReadIndexQuery | ReadIndex | TransferWanted | Bulletin | LinkProbe | LinkEcho | ReplaceLeader
)  # fmt: skip

BROKER_FRAMES = frozenset((Forward, Expected, Propose, FreshIndexQuery, FreshIndex, ReadIndexQuery, ReadIndex))
"""Consensus passes these frames to the broker without handling them."""
LOG_FRAMES = frozenset(
    (AppendEntries, AppendReply, RequestVote, Vote, PreVoteReply, StaleTerm, TimeoutNow, SnapshotInstalled)
)
"""These can change the journal, so they wait while it is synced."""

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[AnyFrame] = msgspec.msgpack.Decoder(AnyFrame)


def encode_frame(frame: Frame) -> bytes:
    """The frame's bytes, without a length prefix."""
    if (isinstance(frame, Status) and not frame.reserve_used) or (
        isinstance(frame, Hello) and frame.shard == FIRST_SHARD
    ):
        count = frame.__struct_fields__.index("changes") + (frame.changes is not None)
        if isinstance(frame, Status) and frame.is_repairing:
            count = frame.__struct_fields__.index("reserve_used")
        return _encoder.encode((frame.__struct_config__.tag, *msgspec.structs.astuple(frame)[:count]))
    return _encoder.encode(frame)


class SharedEntries:
    """Caches encoded entries, so that a leader that sends the same ones to several followers encodes them once."""

    def __init__(self) -> None:
        self._entries: list[tuple[bytes, int, int]] = []
        self._none = self._encoded = _encoder.encode([])

    def encode(self, frame: AppendEntries) -> tuple[bytes, bytes]:
        """The bytes of `encode_frame` in two parts: the follower's own fields, and the entries, which come last."""
        if frame.entries != self._entries:
            self._entries, self._encoded = frame.entries, _encoder.encode(frame.entries)
        return _encoder.encode(msgspec.structs.replace(frame, entries=[])).removesuffix(self._none), self._encoded


def decode_frame(data: bytes | memoryview) -> AnyFrame:
    """The frame in `data`. Raises: FrameError."""
    try:
        return _decoder.decode(data)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        message = f"not a frame of protocol version {PROTOCOL_VERSION}: {error}"
        raise FrameError(message) from error
