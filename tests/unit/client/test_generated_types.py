"""For generated types and values, a queue's handler gets an equal value of the same class on a later day, or the
publish raises.
"""

import dataclasses
import enum
import json
import math
import random
import uuid
from collections import Counter
from collections.abc import Callable
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from typing import Annotated, Any, Literal, NamedTuple
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest
from pydantic import AliasChoices, AliasGenerator, AliasPath, BaseModel, ConfigDict, Field, computed_field
from pydantic.alias_generators import to_camel

from falconq_cluster.client import Queue
from falconq_cluster.testing import as_result, make_job

TYPES_PER_SEED, VALUES_PER_TYPE = 60, 4
BERLIN = ZoneInfo("Europe/Berlin")


class Colour(enum.Enum):
    RED = "red"
    BLUE = "blue"


Payment = enum.StrEnum("Payment", "FAILED PAID")
Shipment = enum.StrEnum("Shipment", "FAILED SENT")
Level = enum.IntEnum("Level", "LOW")


class Point(NamedTuple):
    x: int


class Size(NamedTuple):
    x: int


class Shape(NamedTuple):
    hint: Any
    draw: Callable[[], Any]
    is_safe: bool = True
    """Whether every value must be accepted, so that a queue can't pass by refusing everything."""


FIELDS = {
    "plain": lambda name: {},
    "alias": lambda name: {"alias": name.upper()},
    "written": lambda name: {"serialization_alias": name.upper()},
    "read": lambda name: {"validation_alias": name.upper()},
    "both": lambda name: {"validation_alias": f"in_{name}", "serialization_alias": f"out_{name}"},
    "choices": lambda name: {"validation_alias": AliasChoices(f"a_{name}", f"b_{name}")},
    "path": lambda name: {"validation_alias": AliasPath("outer", name, 1)},
    "excluded": lambda name: {"exclude": True},
}
CONFIGS = [{}, {"extra": "forbid"}, {"extra": "allow"}, {"populate_by_name": True}, {"alias_generator": to_camel}]
CONFIGS += [{"alias_generator": AliasGenerator(serialization_alias=to_camel), "extra": "forbid"}]


class Computing(BaseModel):
    @computed_field
    def field_count(self) -> int:
        return len(type(self).model_fields)


class Shapes:
    def __init__(self, seed):
        self.random = random.Random(seed)
        self.today = date(2030, 1, 1)

    def of(self, hint, *values, is_safe=True):
        return Shape(hint, lambda: self.random.choice(values), is_safe)

    def leaf(self):
        safe = [
            self.of(int, 0, -1, 2**53 + 1, 2**63, -(2**70)),
            self.of(bool, True, False),
            self.of(str, "", "null", "é\n\U0001f600"),
            self.of(float, 0.1, 1e300, 5e-324, 2.0),
            self.of(Decimal, Decimal("19.90"), Decimal(2**70)),
            self.of(uuid.UUID, uuid.UUID(int=1), uuid.UUID(int=2**127)),
            self.of(date, date.min, date(2030, 1, 1)),
            self.of(datetime, datetime(2030, 1, 1, 2, 3, 4, 5, tzinfo=UTC), datetime(2030, 3, 30, tzinfo=BERLIN)),
            *[Shape(date, lambda: self.today)] * 3,  # As a default's factory, this reads the clock.
            self.of(int | float, 1, 1.0),
            self.of(Shipment | int, Shipment.FAILED, 1),
            self.of(timedelta, timedelta(-9), timedelta(1, 2, 3)),
            self.of(Colour, *Colour),
            self.of(Literal["a", "b"], "a", "b"),
            self.of(set[int], set(), {99, 2**64, 1}),
            self.of(dict[int, str], {}, {2**63: "a", 1: "b"}),
        ]
        risky = [
            self.of(float, math.nan, math.inf, 2**53 + 1, 1.5),
            self.of(bytes, b"", b"text", b"\xff"),
            self.of(dict[str, Any], {"a": 2**70}, {"a": uuid.UUID(int=1)}, {"a": {1: 2}}, {"a": math.nan}),
            self.of(str | Decimal, "1", Decimal(1)),
            self.of(Decimal | str, "007", "a", Decimal(7)),
            self.of(Decimal | float, Decimal("1.5"), 1.5),
            self.of(Payment | Shipment, *Payment, *Shipment),
            self.of(Shipment | str, Shipment.FAILED, "other"),
            self.of(int | Level, Level.LOW, 2),
            self.of(Literal[Payment.FAILED, Shipment.FAILED], Payment.FAILED, Shipment.FAILED),
            self.of(list[Payment] | list[Shipment], [Payment.FAILED], [Shipment.FAILED]),
            self.of(dict[Payment | Shipment, int], {Payment.FAILED: 1}, {Shipment.FAILED: 1}),
            self.of(Point | Size, Point(1), Size(1)),
            self.of(pydantic.PositiveInt, 0, 1),
            self.of(pydantic.SecretStr, pydantic.SecretStr("secret")),
            self.of(Annotated[int, pydantic.AfterValidator(lambda euros: euros * 100)], 0, 3),
            self.of(Annotated[str, pydantic.AfterValidator(str.lower)], "a", "A"),
            self.of(Annotated[float, pydantic.PlainSerializer(round)], 1.0, 1.4),
        ]
        return (
            self.random.choice(safe)
            if self.random.random() < 0.7
            else self.random.choice(risky)._replace(is_safe=False)
        )

    def any(self, depth):
        if depth == 0 or self.random.random() < 0.4:
            return self.leaf()
        return self.random.choice([self.record, self.record, self.container, self.union, self.subclass])(depth - 1)

    def container(self, depth):
        hint, draw, is_safe = self.any(depth)
        return self.random.choice(
            [
                Shape(list[hint], lambda: [draw() for _ in range(self.random.randrange(3))], is_safe),
                Shape(dict[str, hint], lambda: {"a": draw(), "b": draw()}, is_safe),
                Shape(tuple[int, hint], lambda: (1, draw()), is_safe),
            ]
        )

    def union(self, depth):
        one, other = self.record(depth), self.record(depth)
        return Shape(one.hint | other.hint, lambda: self.random.choice([one, other]).draw(), is_safe=False)

    def subclass(self, depth):
        base, draw, _ = self.record(depth)
        fields = self.random.choice([[], [("cents", int, 500)]])
        if issubclass(base, BaseModel):
            child = pydantic.create_model("Child", __base__=base, **{name: (hint, 500) for name, hint, _ in fields})
        elif issubclass(base, msgspec.Struct):
            child = msgspec.defstruct("Child", fields, bases=(base,))
        else:
            child = dataclasses.make_dataclass("Child", fields, bases=(base,))
        return Shape(base, lambda: child() if self.random.random() < 0.5 else draw(), is_safe=False)

    def record(self, depth):
        """Each field has a default, because that is what hides a field that is not read."""
        choose = self.random.choice
        shapes = {f"field_{number}": self.any(depth) for number in range(self.random.randint(1, 3))}
        hints = {name: shape.hint | None for name, shape in shapes.items()}
        is_safe, library = all(shape.is_safe for shape in shapes.values()), choose("pppds")
        if library == "d":
            fields = [
                (name, hint, dataclasses.field(default=None, compare=choose([True, True, False])))
                for name, hint in hints.items()
            ]
            kind = dataclasses.make_dataclass("Data", fields)
        elif library == "s":
            options = {"rename": choose([None, "camel"]), "array_like": choose([True, False])}
            kind = msgspec.defstruct("Struct", [(name, hint, None) for name, hint in hints.items()], **options)
        else:
            ways = {name: choose(list(FIELDS)) for name in hints}
            fields = {
                name: (hint, Field(**self.default(shapes[name], ways[name]), **FIELDS[ways[name]](name)))
                for name, hint in hints.items()
            }
            config = ConfigDict(arbitrary_types_allowed=True, **choose(CONFIGS))
            base = type("Base", (choose([BaseModel, Computing]),), {"model_config": config})
            try:
                kind = pydantic.create_model("Model", __base__=base, **fields)
            except pydantic.PydanticSchemaGenerationError:  # Pydantic 2.10 has no model for a struct in a dataclass.
                return self.record(depth)
            # Pydantic can't write a struct, and a plain dataclass does not show the aliases from its model.
            refused = ["Struct", *["Data"] * isinstance(config.get("alias_generator"), AliasGenerator)]
            is_safe = is_safe and "excluded" not in ways.values() and not any(each in repr(hints) for each in refused)

        def draw():
            record = kind()
            for name, shape in shapes.items():
                if self.random.random() < 0.7:
                    setattr(record, name, shape.draw())
            return record

        return Shape(kind, draw, is_safe)

    def default(self, shape, way):
        if not shape.is_safe or way == "excluded":
            return {"default": None}
        return self.random.choice([{"default": None}, {"default": shape.draw()}, {"default_factory": shape.draw}])


def facts(value):
    """Returns all that a handler could act on, in a form whose `==` overlooks nothing."""
    if isinstance(value, BaseModel):
        fields = type(value).model_fields
        unset = {name for name in fields.keys() - value.model_fields_set if fields[name].default is None}
        unset -= {name for name in fields if fields[name].exclude}
        return type(value), facts(dict(value)), unset
    if isinstance(value, msgspec.Struct):
        return type(value), facts(msgspec.structs.asdict(value))
    if dataclasses.is_dataclass(value):
        return type(value), facts(vars(value))
    if isinstance(value, dict):
        return {facts(key): facts(each) for key, each in value.items()}
    if isinstance(value, list | tuple):
        return type(value), list(map(facts, value))
    if isinstance(value, set):
        return set(map(facts, value))
    if isinstance(value, datetime):
        return value.timestamp(), value.utcoffset()
    return type(value), value


def own_defaults(value):
    """Returns the values of a model that its reader has taken from its own defaults, and not from the message."""
    if not isinstance(value, BaseModel):
        return []
    return [each for name, each in value if name not in value.model_fields_set and each is not None]


def as_message(queue, value):
    _, row = queue.outbox_row(value)
    json.loads(row, parse_constant=pytest.fail)
    return msgspec.json.decode(row, type=dict[str, msgspec.Raw])["message"]


@pytest.mark.parametrize("seed", [0, 1, 2, 16, 32, 40, 54])
@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
def test_a_handler_gets_an_equal_value_or_the_publish_raises(seed):
    shapes, outcomes = Shapes(seed), Counter()
    for _ in range(TYPES_PER_SEED):
        kind, draw, is_safe = shapes.random.choice([shapes.record] * 3 + [shapes.union, shapes.subclass])(2)
        try:
            queue = Queue("t", kind)
        except TypeError:
            assert not is_safe
            continue
        for value in (draw() for _ in range(VALUES_PER_TYPE)):
            before = facts(value)
            try:
                message = as_message(queue, value)
            except TypeError, ValueError:
                assert not is_safe
                outcomes["refused"] += 1
            else:
                outcomes["equal"] += 1
                by_name = make_job(value, message_type=object).raw if is_safe else None
                shapes.today += timedelta(days=1)
                got = make_job(message, message_type=kind).message
                assert (facts(got), own_defaults(got) if is_safe else []) == (before, [])
                assert facts(as_result(value, kind)) == before
                assert not is_safe or json.loads(by_name) == json.loads(bytes(message))
            assert facts(value) == before
    assert min(outcomes["equal"], outcomes["refused"]) >= 10
