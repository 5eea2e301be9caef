"""The settings of topics and consumers that came after cluster version 1.

The first settings are in frozen arrays (`stored_settings.py`). The later ones are maps, which leave out what is not
set, so a new field changes no byte until somebody uses it. A member that does not know a field refuses the operation,
as it does an unknown one. Each struct serves as a request, as a stored value, and as the complete settings in a view.

To add a setting:

1. Add a field here, with its name in HTTP, its first cluster version, its default and its range.
2. Add it to the table in gateway/parsing/topic_settings.py or consumer_settings.py.
3. Add it to the clients, the dashboard, tests/stored/make.py and the manual.
"""

from collections.abc import Iterator
from functools import cache
from typing import Annotated, Any, NamedTuple, Self, get_type_hints

import msgspec
from msgspec.structs import asdict, replace

from falconq_cluster.server.machine.stored_settings import (
    IN_FLIGHT_MAX,
    KEEP_MS_MAX,
    MESSAGES_PER_KEY_MAX,
    NO_QUOTAS,
    NO_RATE,
    UNFAIR,
    Quotas,
    Rate,
)
from falconq_cluster.server.machine.times import DurationMs
from falconq_cluster.server.machine.versions import (
    CRASHES_VERSION,
    DEFAULT_PRIORITY_VERSION,
    FIRST_VERSION,
    KEY_LIMITS_VERSION,
    KEY_QUEUES_VERSION,
    LASTING_KEYS_VERSION,
    RATES_VERSION,
    WORK_QUEUES_VERSION,
)

CRASHES_MAX = 1000
Mistake = tuple[str, str]
"""The name of a setting, and a sentence about what is wrong with it."""

BATCH_SIZE_MAX = 400


class Declared(NamedTuple):
    """What the machine knows of one setting."""

    name: str
    """Its name in HTTP."""
    since: int
    """The first cluster version in which it can have another value than its default."""
    default: object
    bounds: tuple[int, int] | None = None
    """The lowest and the highest value of a number."""


class LaterSettings(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True, gc=False):
    """In a request, None leaves a setting as it is. In a stored value, None stands for the default."""

    @classmethod
    def declared(cls) -> dict[str, Declared]:
        """Returns the declaration of each field."""
        return _declarations(cls)

    @classmethod
    def defaults(cls) -> Self:
        return cls(**{field: each.default for field, each in cls.declared().items()})

    @property
    def named(self) -> dict[str, Any]:
        """The fields that are set."""
        return {field: value for field, value in asdict(self).items() if value is not None}

    @property
    def since(self) -> int:
        """The first cluster version that has all the settings which are set."""
        return max((self.declared()[field].since for field in self.named), default=FIRST_VERSION)

    def updated(self, given: Self) -> Self:
        """Returns a copy in which each field that is set in `given` replaces the present value."""
        return replace(self, **given.named)

    def without_defaults(self, after_version: int = 0) -> Self:
        """Returns a copy with None for each setting that has its default value and is newer than `after_version`."""
        known = self.declared()
        named = ((field, value) for field, value in self.named.items() if known[field].since > after_version)
        return replace(self, **{field: None for field, value in named if value == known[field].default})

    def range_mistakes(self) -> Iterator[Mistake]:
        """Yields one sentence for each number that is out of its range."""
        for field, value in self.named.items():
            name, _, _, bounds = self.declared()[field]
            if bounds is not None and not bounds[0] <= value <= bounds[1]:
                yield name, f"'{name}' is {value}; it must be from {bounds[0]} to {bounds[1]}."


@cache
def _declarations(kind: type[LaterSettings]) -> dict[str, Declared]:
    hints = get_type_hints(kind, include_extras=True)
    return {field: hints[field].__metadata__[-1] for field in kind.__struct_fields__}


class LaterTopicSettings(LaterSettings, frozen=True):
    """The topic settings that came after cluster version 1.

    The first four are stored in fields of their own in `TopicRow`, and the others in `TopicRow.later`.
    """

    quotas: Annotated[Quotas | None, Declared("quotas", 2, NO_QUOTAS)] = None
    fairness: Annotated[str | None, Declared("fairness", KEY_QUEUES_VERSION, UNFAIR)] = None
    in_flight_per_key_max: Annotated[
        int | None, Declared("maxInFlightPerKey", KEY_QUEUES_VERSION, 0, (0, IN_FLIGHT_MAX))
    ] = None
    default_priority: Annotated[str | None, Declared("defaultPriority", DEFAULT_PRIORITY_VERSION, "")] = None
    is_work_queue: Annotated[bool | None, Declared("workQueue", WORK_QUEUES_VERSION, False)] = None
    """Whether it has `retention.acked` and the overflow `reject` (machine/operations/work_queues.py)."""
    keep_outcome_ms: Annotated[
        DurationMs | None, Declared("keepOutcomeMs", WORK_QUEUES_VERSION, 0, (0, KEEP_MS_MAX))
    ] = None
    """How long the outcome of a message is kept if its publish names no time."""
    crashes_max: Annotated[int | None, Declared("maxCrashes", CRASHES_VERSION, 3, (0, CRASHES_MAX))] = None
    """A job becomes a dead letter after crashing its worker's process this many times.

    Only crashes during which no other job ran in that process count. With 0 there is no limit.
    """
    has_default_window_by_choice: Annotated[bool | None, Declared("dedupeWindowMs", LASTING_KEYS_VERSION, False)] = None
    """Whether somebody has set `TopicConfig.dedupe_window_ms` to the value that otherwise stands for no setting."""


class LaterConsumerSettings(LaterSettings, frozen=True):
    """The consumer settings that came after cluster version 1.

    The first three are stored in fields of their own in `ConsumerRow`, and any others in `ConsumerRow.later`.
    """

    messages_per_key: Annotated[
        int | None, Declared("messagesPerKey", KEY_QUEUES_VERSION, 1, (1, MESSAGES_PER_KEY_MAX))
    ] = None
    rate: Annotated[Rate | None, Declared("rate", RATES_VERSION, NO_RATE)] = None
    key_rate: Annotated[Rate | None, Declared("ratePerKey", RATES_VERSION, NO_RATE)] = None
    batch_size: Annotated[int | None, Declared("batchSize", KEY_LIMITS_VERSION, 1, (1, BATCH_SIZE_MAX))] = None
    """Above 1, a pull takes up to this many messages of one key, which count once toward rates and key limits."""


LATER_TOPIC_DEFAULTS = LaterTopicSettings.defaults()
CONSUMER_DEFAULTS = LaterConsumerSettings.defaults()
