"""What is published decodes into an equal value, or `publish` warns. The tests turn warnings into errors."""

import dataclasses
import enum
import json
import math
import threading
import warnings
from collections import OrderedDict, deque
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypedDict, TypeVar
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pydantic.v1
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import AliasChoices, AliasGenerator, AliasPath, BaseModel, ConfigDict, Field, computed_field
from pydantic.alias_generators import to_camel

from falconq_cluster.client import Client, RejectMessage, RoundTripWarning
from falconq_cluster.client.calls.messages import publish_batch
from falconq_cluster.testing import make_job

T = TypeVar("T")


class Colour(enum.Enum):
    RED = "red"
    BLUE = "blue"


# Made-up types. A shape is an annotation, a strategy for its values, and whether all of these must be accepted.

TEXTS = st.text(st.characters(codec="utf-8"), max_size=4)
LEAVES = st.sampled_from(
    [
        (int, st.integers(-(2**70), 2**70), True),
        (bool, st.booleans(), True),
        (str, TEXTS, True),
        (float, st.floats(allow_nan=False, allow_infinity=False), True),
        (float, st.sampled_from([math.nan, math.inf, 1.5]), False),
        (Decimal, st.decimals(-100, 100, places=2), True),
        (UUID, st.uuids(), True),
        (date, st.dates(), True),
        (datetime, st.datetimes(datetime(1980, 1, 1), timezones=st.just(UTC)), True),  # noqa: DTZ001
        (timedelta, st.timedeltas(timedelta(-9), timedelta(9)), True),
        (Colour, st.sampled_from(Colour), True),
        (bytes, st.sampled_from([b"", b"text"]), False),
        (set[int], st.sets(st.integers(0, 99), max_size=3), True),
        (dict[int, str], st.dictionaries(st.integers(0, 9), TEXTS, max_size=2), True),
        (pydantic.PositiveInt, st.integers(1, 9), False),
        (pydantic.SecretStr, st.just(pydantic.SecretStr("secret")), False),
    ]
)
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


@st.composite
def records(draw, inner):
    shapes = {f"field_{number}": shape for number, shape in enumerate(draw(st.lists(inner, min_size=1, max_size=3)))}
    # A default is what hides a field that is not read.
    hints = {name: shape[0] | None for name, shape in shapes.items()}
    is_safe, library = all(shape[2] for shape in shapes.values()), draw(st.sampled_from("pppds"))
    if library == "d":
        kind = build = dataclasses.make_dataclass("Data", [(name, hint, None) for name, hint in hints.items()])
    elif library == "s":
        options = {"rename": draw(st.sampled_from([None, "camel"])), "array_like": draw(st.booleans())}
        kind = build = msgspec.defstruct("Struct", [(name, hint, None) for name, hint in hints.items()], **options)
    else:
        ways = {name: draw(st.sampled_from(list(FIELDS))) for name in hints}
        fields = {name: (hint, Field(None, **FIELDS[ways[name]](name))) for name, hint in hints.items()}
        config = ConfigDict(arbitrary_types_allowed=True, **draw(st.sampled_from(CONFIGS)))
        base = type("Base", (draw(st.sampled_from([BaseModel, Computing])),), {"model_config": config})
        kind = pydantic.create_model("Model", __base__=base, **fields)
        # Pydantic can't write a struct, and a plain dataclass does not show the aliases that it gets from its model.
        refused = ["Struct", *["Data"] * isinstance(config.get("alias_generator"), AliasGenerator)]
        is_safe = is_safe and "excluded" not in ways.values() and not any(each in repr(hints) for each in refused)

        def build(**values):
            model = kind()
            for name, value in values.items():
                setattr(model, name, value)
            return model

    return kind, st.builds(build, **{name: shape[1] for name, shape in shapes.items()}), is_safe


def containers(inner):
    return (
        inner.map(lambda shape: (list[shape[0]], st.lists(shape[1], max_size=2), shape[2]))
        | inner.map(lambda shape: (dict[str, shape[0]], st.dictionaries(TEXTS, shape[1], max_size=2), shape[2]))
        | inner.map(lambda shape: (tuple[int, shape[0]], st.tuples(st.integers(0, 9), shape[1]), shape[2]))
    )


FLAT = LEAVES | containers(LEAVES)
INNER = records(FLAT)


@settings(max_examples=settings().max_examples * 3)
@given(records(FLAT | INNER | containers(INNER)), st.data())
@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
def test_a_published_record_arrives_equal_or_is_refused(shape, data):
    kind, values, is_safe = shape
    value = data.draw(values)
    try:
        job = make_job(value, message_type=kind)
    except (TypeError, ValueError, RoundTripWarning):
        assert not is_safe
    else:
        assert job.message == value


# Models.


class Cleanup(BaseModel):
    model_config = ConfigDict(alias_generator=AliasGenerator(serialization_alias=to_camel), extra="forbid")
    user_id: int
    dry_run: bool = False

    @computed_field
    def is_real(self) -> bool:
        return not self.dry_run


class Tree(BaseModel):
    is_leaf: bool = Field(False, serialization_alias="isLeaf")
    children: "list[Tree | Cleanup]" = []


@dataclasses.dataclass
class Box(Generic[T]):
    content: T


@pydantic.dataclasses.dataclass
class Aliased:
    dry_run: bool = Field(False, alias="dryRun")


class Private(BaseModel):
    at: datetime
    _cache: dict = pydantic.PrivateAttr(default_factory=lambda: {"id": object()})


class Envelope(TypedDict):
    cleanup: Cleanup


SECRET = pydantic.SecretStr("secret")
CLEANUP = Cleanup(user_id=7, dry_run=True)


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Cleanup, CLEANUP),
        (list[Cleanup] | None, [CLEANUP]),
        (Tree | Cleanup, CLEANUP),
        (Tree, Tree(children=[Tree(is_leaf=True), CLEANUP])),
        (Box[Cleanup], Box(CLEANUP)),
        (pydantic.RootModel[list[Cleanup]], pydantic.RootModel[list[Cleanup]]([CLEANUP])),
        (Aliased, Aliased(dryRun=True)),
        (Box[Aliased], Box(Aliased(dryRun=True))),
        (Envelope, {"cleanup": CLEANUP}),
    ],
)
def test_a_worker_reads_the_names_that_a_model_writes(kind, value):
    assert make_job(value, message_type=kind).message == value


def test_other_readers_get_the_serialization_aliases_and_computed_fields():
    assert make_job(CLEANUP).raw == b'{"userId":7,"dryRun":true,"isReal":false}'
    assert make_job(Aliased(dryRun=True)).raw == b'{"dryRun":true}'
    assert make_job({"user_id": 7, "dry_run": True}, message_type=Cleanup).message == CLEANUP


def test_private_attributes_and_a_repeated_hour_are_no_difference():
    at = datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))
    assert make_job(Private(at=at)).message.at.timestamp() == at.timestamp()


class Animal(BaseModel):
    name: str


class Dog(Animal):
    breed: str


def model_with(hint, value, **field):
    return pydantic.create_model("Model", field=(hint, Field(**field)))(field=value)


@pytest.mark.parametrize(
    "value",
    [
        model_with(str, "secret", default="", exclude=True),
        model_with(Animal, Dog(name="secret", breed="secret")),
        model_with(Annotated[int, pydantic.AfterValidator(lambda euros: euros * 100)], 1),
        model_with(Annotated[float, pydantic.PlainSerializer(round)], 1.4),
        model_with(pydantic.Json[list[int]], "[1]"),
        dataclasses.make_dataclass("Model", [("field", int)])("secret"),
        model_with(pydantic.SecretStr | None, "secret", default=None, exclude=True),
        {"inside": [Box(model_with(str, "secret", default="", exclude=True))]},
    ],
)
def test_a_record_that_would_arrive_changed_is_sent_with_a_warning_that_can_be_an_error(value):
    with pytest.raises(RoundTripWarning, match="field") as raised:
        publish_batch("t", [value])
    assert "secret" not in str(raised.value)
    with warnings.catch_warnings(record=True) as shown:
        warnings.simplefilter("default")
        assert publish_batch("t", [value]).body == publish_batch("t", [value]).body
    assert [each.category for each in shown] == [RoundTripWarning]


@pytest.mark.filterwarnings("ignore::falconq_cluster.client.RoundTripWarning")
def test_readers_without_a_type_get_the_json_of_a_record_that_would_arrive_changed():
    loose = dataclasses.make_dataclass("Loose", [("id", str), ("note", str, None)])(7)
    assert publish_batch("t", [loose]).body == b'[{"message":{"id":7,"note":null}}]'


@pytest.mark.filterwarnings("ignore::falconq_cluster.client.RoundTripWarning")
@pytest.mark.parametrize("value", [model_with(pydantic.SecretStr, "a"), [Box(model_with(pydantic.SecretStr, "a"))]])
def test_a_secret_that_would_arrive_masked_is_refused(value):
    with pytest.raises(ValueError, match="field would arrive masked"):
        publish_batch("t", [value])


def test_a_value_whose_type_no_annotation_names_arrives_as_json_with_one_warning(caplog):
    event = pydantic.create_model("Event", payload=(dict[str, Any], ...))(payload={"id": UUID(int=1)})
    for _ in range(2):
        assert make_job(event).message.payload == {"id": str(UUID(int=1))}
    assert [each.args for each in caplog.records] == [("Event.payload[]",)]


def test_a_partial_update_whose_unset_fields_arrive_as_set_is_logged_once(caplog):
    change = pydantic.create_model("Change", name=(str | None, None), email=(str | None, None))
    order = pydantic.create_model("Order", number=(int, ...), note=(str | None, None))
    for each in (change(name="Ada", email=None), order(number=1), change(name="Ada"), change(name="Ada")):
        make_job(each)
    assert [each.args[0] for each in caplog.records] == ["Change"]
    arrived = make_job(change(name="Ada").model_dump(mode="json", exclude_unset=True), message_type=change)
    assert arrived.message.model_fields_set == {"name"}


# Types.


@dataclasses.dataclass(frozen=True)
class Payment:
    cents: pydantic.PositiveInt
    receipt: pydantic.HttpUrl | None = None
    signature: bytes = b"\xff"


class Basket(msgspec.Struct):
    payments: list[Payment]


def test_pydantic_checks_its_annotations_in_dataclasses_and_structs():
    basket = Basket([Payment(5, pydantic.TypeAdapter(pydantic.HttpUrl).validate_python("https://example.com/"))])
    assert make_job(basket).message == basket
    for payment, reason in (({"cents": -500}, "cents: .* greater than 0"), ({"cents": 1, "receipt": "x"}, "valid URL")):
        with pytest.raises(RejectMessage, match=reason):
            make_job({"payments": [payment]}, message_type=Basket)


class Old(pydantic.v1.BaseModel):
    number: int


class Unfinished(BaseModel):
    part: "Undefined"  # noqa: F821


@pytest.mark.parametrize("kind", [Old, list[Old], Box[Old], Box[threading.Thread], Unfinished, Basket | Cleanup])
def test_a_type_that_could_not_be_checked_is_refused_when_the_worker_is_created(kind):
    with pytest.raises(TypeError, match="can't be decoded into"):
        Client().worker("t", "c", message_type=kind)


@dataclasses.dataclass
class Render:
    page: int
    folder: Path | None = None
    lock: threading.Thread = dataclasses.field(default_factory=threading.current_thread)


def test_a_field_that_json_cannot_fill_is_allowed_if_messages_may_leave_it_out():
    assert make_job({"page": 1, "folder": None}, message_type=Render).message == Render(1)
    with pytest.raises(RejectMessage, match="JSON has no Path"):
        make_job({"page": 1, "folder": "/"}, message_type=Render)


@dataclasses.dataclass
class Export:
    data: bytes
    kind: Literal["export"] = "export"


@dataclasses.dataclass
class Digest:
    data: bytes
    kind: Literal["digest"] = "digest"


class Report(BaseModel):
    kind: Literal["report"] = "report"


@pytest.mark.parametrize("kind", [Export | Digest, Export | Digest | Report])
def test_a_tag_chooses_the_member_of_a_union(kind):
    assert make_job(Digest(b"\xff"), message_type=kind).message == Digest(b"\xff")
    with pytest.raises(RejectMessage, match=r"not a valid Export \| Digest"):
        make_job({"kind": "unknown"}, message_type=kind)


# Plain values.


class SafeText(str):
    __slots__ = ()

    def __str__(self):
        return self


class Number(float):
    pass


class Whole(int):
    pass


class Row(NamedTuple):
    order: int
    total: int


@pytest.mark.parametrize(
    "value",
    [
        SafeText("a"),
        [SafeText("a"), Number(1.5), Whole(2), enum.IntEnum("Level", "LOW").LOW, 2**80],
        {SafeText("a"): 1, None: 2, True: 3, 4: 4, 5.5: 5},
        OrderedDict(a=Row(1, 2)),
    ],
)
def test_what_json_dumps_takes_arrives_as_it_would_there(value):
    assert json.loads(make_job(value).raw) == json.loads(json.dumps(value))


@pytest.mark.parametrize(
    "value",
    [
        {1: "a", "1": "b"},
        [Number("nan")],
        model_with(float | None, math.nan),
        {(1, 2): 3},
        {"a": SECRET},
        model_with(Any, SECRET),
    ],
)
def test_what_json_would_lose_is_refused(value):
    with pytest.raises((TypeError, ValueError)):
        make_job(value)


def test_a_job_for_a_unit_test_decodes_a_record_or_a_named_type_and_keeps_other_values():
    message = {"at": date(2030, 1, 1), "ids": [UUID(int=1)]}
    assert make_job(message).message == message
    assert make_job(message, message_type=object).message == {"at": "2030-01-01", "ids": [str(UUID(int=1))]}
    assert make_job(CLEANUP).message == CLEANUP
    assert make_job(CLEANUP).message is not CLEANUP


@pytest.mark.parametrize(
    "one", [CLEANUP, Old(number=1), pydantic.RootModel[list[int]]([1]), Row(1, 9), Export(b""), {"a": 1}, "ab", 5]
)
def test_one_message_is_never_split_into_several(one):
    for send in (publish_batch, make_job(1).forward):
        with pytest.raises(TypeError, match="square brackets"):
            send("t", one)


class QuerySet:
    def __len__(self):
        return 2

    def __getitem__(self, index):
        return [1, 2][index]


@pytest.mark.parametrize("many", [(1, 2), iter([1, 2]), range(1, 3), deque([1, 2]), {1: 1, 2: 2}.values(), QuerySet()])
def test_messages_may_come_in_any_kind_of_list(many):
    assert publish_batch("t", many).body == b'[{"message":1},{"message":2}]'


def test_a_job_for_a_test_yields_the_step_results_that_it_was_given() -> None:
    assert list(make_job(1, step_results=[450, 380]).step_results(int, consumer="c")) == [450, 380]
