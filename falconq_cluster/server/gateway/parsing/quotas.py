"""Quotas of topics and access tokens, in requests and responses."""

from typing import Annotated

import msgspec

from falconq_cluster.server.gateway.declarations import describe
from falconq_cluster.server.machine.stored_settings import Quotas

QUOTA_MAX = 2**53 - 1
"""The largest number that every JSON parser keeps exact (RFC 8259 section 6)."""
Most = Annotated[int, msgspec.Meta(ge=1, le=QUOTA_MAX)] | msgspec.UnsetType


class TopicQuotas(msgspec.Struct, frozen=True, forbid_unknown_fields=True, rename="camel"):
    """The quotas of a topic. A missing quota means no limit."""

    publishes_per_second: Annotated[Most, describe("Messages published per second, at each node.")] = msgspec.UNSET
    bytes_per_second: Annotated[Most, describe("Bytes published per second, at each node.")] = msgspec.UNSET
    stored_bytes: Annotated[Most, describe("Stored bytes beyond which publishes are refused.")] = msgspec.UNSET
    remembered_keys: Annotated[Most, describe("Idempotency keys and producers that it remembers.")] = msgspec.UNSET
    in_flight: Annotated[Most, describe("Messages in flight of all its consumers together.")] = msgspec.UNSET


class TokenQuotas(msgspec.Struct, frozen=True, forbid_unknown_fields=True, rename="camel"):
    """The quotas of a token. A missing quota means the node's default."""

    publishes_per_second: Annotated[Most, describe("Messages published per second, at each node.")] = msgspec.UNSET
    bytes_per_second: Annotated[Most, describe("Bytes published per second, at each node.")] = msgspec.UNSET
    requests: Annotated[
        Most, describe("Requests in progress at each node, including long polls and event streams.")
    ] = msgspec.UNSET
    stored_bytes: Annotated[
        Most, describe("Stored bytes, in all topics to which it may publish, beyond which its publishes are refused.")
    ] = msgspec.UNSET
    remembered_keys: Annotated[
        Most, describe("Idempotency keys and producers in all topics to which it may publish.")
    ] = msgspec.UNSET
    in_flight: Annotated[Most, describe("Messages in flight in all topics from which it may consume.")] = msgspec.UNSET


def quotas_in(shown: TopicQuotas | TokenQuotas) -> Quotas:
    """Converts quotas from a request to their stored form."""
    given = {name: most for name, most in msgspec.structs.asdict(shown).items() if most is not msgspec.UNSET}
    return Quotas(**given)


def shown_quotas[QuotasT: (TopicQuotas, TokenQuotas)](quotas: Quotas, shape: type[QuotasT]) -> QuotasT:
    """Converts stored quotas to their JSON form."""
    return shape(**{name: getattr(quotas, name) or msgspec.UNSET for name in shape.__struct_fields__})
