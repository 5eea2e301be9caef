"""What a queue publishes decodes into an equal value, or the publish raises."""

import dataclasses
import enum
import importlib
import json
import math
import sys
import threading
from collections import OrderedDict, deque
from datetime import UTC, date, datetime
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple, ReadOnly, TypedDict, TypeVar
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pydantic
import pydantic.v1
import pytest
from pydantic import AliasGenerator, BaseModel, ConfigDict, Field, computed_field
from pydantic.alias_generators import to_camel

from falconq_cluster.client import Client, Queue
from falconq_cluster.client.calls.messages import publish_batch
from falconq_cluster.testing import as_result, make_job

T = TypeVar("T")


class Colour(enum.Enum):
    RED = "red"
    BLUE = "blue"


def arrived(kind, value):
    return make_job(value, queue=Queue("t", kind)).message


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
    children: list[Tree | Cleanup] = []


@dataclasses.dataclass
class Box[T]:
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
    assert make_job(value, message_type=kind).message == arrived(kind, value) == value


def test_other_readers_get_the_serialization_aliases_and_computed_fields():
    assert make_job(CLEANUP).raw == b'{"userId":7,"dryRun":true,"isReal":false}'
    assert make_job(Aliased(dryRun=True)).raw == b'{"dryRun":true}'
    assert make_job({"user_id": 7, "dry_run": True}, message_type=Cleanup).message == CLEANUP


def test_private_attributes_and_a_repeated_hour_are_no_difference():
    at = datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))
    assert arrived(Private, Private(at=at)).at.timestamp() == at.timestamp()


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
        model_with(dict[str, Any], {"id": UUID(int=1)}),
        model_with(dict[str, Any], {"counts": {1: "secret"}}),
        pydantic.create_model("Model", __config__={"extra": "allow"})(field=UUID(int=1)),
        model_with(Any, Animal(name="secret")),
        model_with(Decimal | str, "007"),
        dataclasses.make_dataclass("Model", [("field", float)])(2**53 + 1),
        dataclasses.make_dataclass("Model", [("field", set[str])])(["secret", "secret"]),
        dataclasses.make_dataclass("Model", [("field", Animal)])({"name": "a", "password": "secret"}),
        attrs.make_class("Model", {"_field": attrs.field(type=bool, default=False)})(field=True),
    ],
)
def test_a_record_that_would_arrive_changed_is_refused_with_the_name_of_its_field(value):
    with pytest.raises(TypeError, match="field") as of_message:
        Queue("t", type(value)).outbox_row(value)
    with pytest.raises(ValueError, match="field") as of_result:
        as_result(value, type(value))
    assert "secret" not in f"{of_message.value} {of_result.value}"


class Entity(BaseModel):
    id: int
    dry_run: bool = Field(False, exclude=True)

    def __eq__(self, other):
        return self.id == other.id

    def __hash__(self):
        return self.id


@dataclasses.dataclass
class Uncompared:
    animal: Animal = dataclasses.field(compare=False)


@pytest.mark.parametrize(
    ("right", "wrong"),
    [
        (Entity(id=1), Entity(id=1, dry_run=True)),
        (Uncompared(Animal(name="a")), Uncompared(Dog(name="a", breed="b"))),
    ],
)
def test_an_equality_that_overlooks_a_field_hides_no_difference(right, wrong):
    assert vars(arrived(type(right), right)) == vars(right)
    with pytest.raises(TypeError, match="would arrive"):
        arrived(type(wrong), wrong)


NEW_YEAR = datetime(2030, 1, 1, tzinfo=UTC)


@pytest.mark.parametrize(
    ("kind", "given", "expected"),
    [
        (list[int], (1, 2), [1, 2]),
        (tuple[int, ...], [1, 2], (1, 2)),
        (set[UUID], [str(UUID(int=2)), UUID(int=1)], {UUID(int=1), UUID(int=2)}),
        (list[int], {1}, [1]),
        (dict[str, Any], {"pair": (1, 2)}, {"pair": [1, 2]}),
        (dict[int, str], {"1": "a"}, {1: "a"}),
        (dict[UUID, int], {str(UUID(int=1)): 1}, {UUID(int=1): 1}),
        (Box[int], {"content": 1}, Box(1)),
        (Cleanup, {"userId": 7, "dryRun": True, "isReal": False}, CLEANUP),
        (Cleanup, {"user_id": 7}, Cleanup(user_id=7)),
        (datetime, "2030-01-01T00:00:00+00:00", NEW_YEAR),
        (datetime, NEW_YEAR.astimezone(ZoneInfo("Asia/Tokyo")), NEW_YEAR),
        (Colour, "red", Colour.RED),
        (Decimal, 19.9, Decimal("19.9")),
        (float, 3, 3.0),
        (str, enum.StrEnum("Size", "S").S, "s"),
        (list[int], msgspec.Raw(b"[1, 2]"), [1, 2]),
    ],
)
def test_a_value_may_be_given_in_a_plainer_form_than_its_type(kind, given, expected):
    holder = dataclasses.make_dataclass("Holder", [("field", kind)])
    assert arrived(holder, holder(given)).field == as_result(given, kind) == expected


@pytest.mark.parametrize(
    "value",
    [
        Box(math.nan),
        model_with(float, math.inf),
        model_with(float | None, math.nan),
        model_with(Any, [math.nan]),
        pydantic.create_model("Model", __config__={"ser_json_inf_nan": "constants"}, field=(float, ...))(
            field=math.inf
        ),
    ],
)
def test_a_number_that_json_lacks_is_refused_with_and_without_a_queue(value):
    for publish in (make_job, Queue("t", type(value)).outbox_row):
        with pytest.raises(ValueError, match="JSON has no number"):
            publish(value)


def test_readers_without_a_type_get_the_json_of_a_record_that_would_arrive_changed():
    loose = dataclasses.make_dataclass("Loose", [("id", str), ("note", str, None)])(7)
    assert publish_batch("t", [loose]).body == b'[{"message":{"id":7,"note":null}}]'


@pytest.mark.parametrize("value", [model_with(pydantic.SecretStr, "a"), [Box(model_with(pydantic.SecretStr, "a"))]])
def test_a_secret_that_would_arrive_masked_is_refused(value):
    with pytest.raises(ValueError, match="field would arrive masked"):
        publish_batch("t", [value])
    with pytest.raises(ValueError, match="field would arrive masked"):
        Queue("t", list[Box[Any]] if type(value) is list else type(value)).outbox_row(value)


class Line(BaseModel):
    id: UUID = Field(default_factory=uuid4)
    day: date = Field(default_factory=NEW_YEAR.date)
    note: str | None = None
    count: int = 1
    tags: list[str] = Field(default_factory=list)
    kind: Literal["line"] = "line"


class Cart(BaseModel, frozen=True):
    lines: dict[str, tuple[Line, ...]] = {}
    owner: str | None = None


def test_an_unset_field_stays_unset_only_if_it_is_none():
    line, other = Line(note=None), Line()
    cart = Cart(lines={"a": (line, other)})
    for got in (arrived(Cart, cart), arrived(Box[Cart], Box(cart)).content, as_result([cart], list[Cart])[0]):
        assert (got, got.model_fields_set) == (cart, {"lines"})
        assert [Line.model_fields.keys() - each.model_fields_set for each in got.lines["a"]] == [set(), {"note"}]
    assert (line.model_fields_set, other.model_fields_set) == ({"note"}, set())


@pytest.mark.parametrize("field", [Field(True), Field([]), Field(default_factory=lambda: None)])
def test_a_worker_with_another_default_gets_that_of_the_publisher(field):
    sent = pydantic.create_model("Charge", dry_run=(Any, field))()
    of_worker = pydantic.create_model("Charge", dry_run=(Any, False))
    raw = make_job(sent, queue=Queue("t", type(sent))).raw
    assert of_worker.model_validate_json(raw).dry_run == sent.dry_run


@pytest.mark.parametrize(
    ("other", "text"),
    [(Decimal, "007"), (date, "2030-01-01"), (datetime, "2030-01-01T00:00:00"), (UUID, str(UUID(int=1)))],
)
def test_a_text_that_its_type_allows_is_refused_if_it_would_arrive_as_another_member_of_the_union(other, text):
    hint = other | str
    plain = dataclasses.make_dataclass("Plain", [("field", hint)])
    with_default = pydantic.create_model("Model", field=(hint, text))
    for value in (
        model_with(hint, text),
        model_with(list[other] | list[str], [text]),
        model_with(plain, plain(text)),
        model_with(Box[hint], Box(text)),
        with_default(),
    ):
        with pytest.raises(TypeError, match=f"field.* has the class str, but would arrive as {other.__name__}"):
            arrived(type(value), value)
    with pytest.raises(ValueError, match="field has the class str"):
        as_result({"field": text}, with_default)
    assert arrived(with_default, with_default(field="other")).field == "other"


def test_a_field_that_pydantic_has_not_validated_may_have_a_plainer_form():
    kind = pydantic.create_model("Model", amount=(Decimal, 0), colour=(Colour | None, "red"), id=(int | str, "1"))
    with pytest.warns(UserWarning, match="serializer warnings"):
        assert arrived(kind, kind()) == kind(amount=0, colour=Colour.RED)


def test_a_model_that_holds_the_values_of_enums_may_have_a_member_as_its_default():
    kind = pydantic.create_model("Model", __config__={"use_enum_values": True}, colour=(Colour, Colour.RED))
    assert arrived(kind, kind()) == kind(colour=Colour.RED)


class Signed(BaseModel, extra="allow"):
    count: int = 1
    _key: str = "key"

    @computed_field
    def signature(self) -> str:
        return self._key * self.count


class Numbers(pydantic.RootModel[list[int]]):
    root: list[int] = [1]


def test_defaults_are_written_beside_extras_and_computed_fields_and_as_a_root():
    for value, raw in ((Signed(more=2), b'{"count":1,"more":2,"signature":"key"}'), (Numbers(), b"[1]")):
        before = dict(vars(value)), set(value.model_fields_set)
        assert make_job(value, queue=Queue("t", type(value))).raw == raw
        assert (vars(value), value.model_fields_set) == before


def test_a_url_may_be_given_as_a_text_that_is_not_normalised():
    page = model_with(pydantic.HttpUrl, "https://a.example")
    assert as_result({"field": "https://a.example"}, type(page)).field.host == "a.example"


def test_a_default_is_written_if_it_tells_the_classes_of_a_union_apart():
    paid = pydantic.create_model("Paid", order=(int, ...))
    declined = pydantic.create_model("Declined", order=(int, ...), reason=(str, "unknown"), note=(str | None, None))
    got = arrived(paid | declined, declined(order=1))
    assert (got, got.model_fields_set) == (declined(order=1), {"order", "reason"})


Charge = enum.StrEnum("Charge", "FAILED")
Shipment = enum.StrEnum("Shipment", "FAILED SENT")
type Either[A, B] = A | B


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (Charge | Shipment, Shipment.FAILED),
        (Shipment | str, Shipment.FAILED),
        (Either[Charge, Shipment], Shipment.FAILED),
        (Box[Charge | Shipment], Box(Shipment.FAILED)),
        (tuple[int, Charge | Shipment], (1, Shipment.FAILED)),
        (set[Charge | Shipment], {Shipment.FAILED}),
        (dict[Charge | Shipment, int], {Shipment.FAILED: 1}),
        (list[Charge] | list[Shipment], [Shipment.FAILED]),
    ],
)
def test_a_member_of_an_enum_is_refused_if_it_would_arrive_as_an_equal_member_of_its_union(hint, value):
    model = model_with(hint, value)
    with pytest.raises(TypeError, match=r"field.* has the class Shipment, but would arrive as (Charge|str)"):
        arrived(type(model), model)


@pytest.mark.parametrize(
    ("hint", "value", "expected"),
    [
        (Charge | Shipment, Shipment.SENT, Shipment.SENT),
        (Charge | Shipment, Charge.FAILED, Charge.FAILED),
        (Annotated[Shipment | str, Field(union_mode="left_to_right")], Shipment.FAILED, Shipment.FAILED),
        (tuple[Shipment | int, Any], (Shipment.SENT, Shipment.SENT), (Shipment.SENT, "sent")),
        (Shipment | dict[str, Any], {"a": Shipment.SENT}, {"a": "sent"}),
    ],
)
def test_a_member_of_an_enum_is_accepted_if_no_union_reads_it_as_another(hint, value, expected):
    model = model_with(hint, value)
    assert repr(arrived(type(model), model).field) == repr(expected)


def test_a_publish_by_name_leaves_out_the_same_fields_as_a_queue():
    drawn = pydantic.create_model("Drawn", user=(str | None, Field(default_factory=lambda: None)))()
    cart = Cart(lines={"a": (Line(note=None), Line())})
    for value in (cart, Box(cart), drawn):
        kind = Box[Cart] if type(value) is Box else type(value)
        assert make_job(value).raw == make_job(value, queue=Queue("t", kind)).raw


class Price(BaseModel):
    currency: str = "EUR"
    note: str | None = None


class Offer(BaseModel, extra="allow"):
    payload: Any = None
    note: str | None = None

    @computed_field
    def total(self) -> Price:
        return Price()


def test_a_publish_by_name_keeps_the_defaults_of_models_that_no_field_declares():
    price = {"currency": "EUR"}
    raw = make_job({"offer": Offer(payload=[Price(), None], more=Price())}).raw
    assert json.loads(raw) == {"offer": {"payload": [price, None], "more": price, "total": price}}


# Types.


@pytest.mark.parametrize("base", ["class {}(BaseModel):", "@pydantic.dataclasses.dataclass\nclass {}:"])
def test_a_class_may_be_defined_below_the_one_that_contains_it(base, tmp_path, monkeypatch):
    source = f"""
from typing import Annotated
import pydantic
from pydantic import BaseModel, Field
{base.format("Order")}
    address: Annotated[Address | None, Field(serialization_alias="shipTo")] = None
{base.format("Address")}
    zip_code: str = Field("", serialization_alias="zipCode")
"""
    (tmp_path / "later_class.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "later_class", raising=False)
    module = importlib.import_module("later_class")
    got = make_job({"shipTo": {"zipCode": "10115"}}, message_type=module.Order).message
    assert got.address.zip_code == "10115"
    assert arrived(module.Order, got) == got
    del sys.modules["later_class"]


type Json = dict[str, Json] | list[Json] | str | int | float | bool | None
type Positive[T] = Annotated[T, Field(gt=0)]


class Frozen(TypedDict):
    id: ReadOnly[UUID]


@pytest.mark.filterwarnings("ignore:.*`ReadOnly` qualifier")
@pytest.mark.parametrize(("kind", "value"), [(Json, {"a": [1, 1.5, {"b": None}]}), (Frozen, {"id": UUID(int=1)})])
def test_pydantic_reads_the_types_that_msgspec_lacks(kind, value, monkeypatch):
    assert arrived(kind, value) == arrived(Box[kind], Box(value)).content == value
    with pytest.raises(TypeError, match="does not fit"):
        arrived(kind, {"id": date(2030, 1, 1)})
    monkeypatch.setitem(sys.modules, "pydantic", None)
    with pytest.raises(TypeError, match="needs Pydantic to be installed"):
        Queue("t", kind)


def test_a_constraint_in_a_generic_alias_is_checked():
    kind = dataclasses.make_dataclass("Holder", [("field", Positive[int])])
    assert arrived(kind, kind(1)) == kind(1)
    with pytest.raises(TypeError, match="greater than 0"):
        arrived(kind, kind(0))


class Hero(BaseModel):
    """SQLModel marks the class of a table in this way."""

    model_config = ConfigDict(table=True)


@pytest.mark.parametrize("kind", [Hero, list[Hero], Box[Hero]])
def test_a_class_that_does_not_validate_is_refused_when_the_queue_is_declared(kind):
    for types in ((kind,), (int, kind)):
        with pytest.raises(TypeError, match="does not validate Hero"):
            Queue("t", *types)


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
        with pytest.raises(ValueError, match=reason):
            make_job({"payments": [payment]}, message_type=Basket)


class Old(pydantic.v1.BaseModel):
    number: int


class Unfinished(BaseModel):
    part: Undefined  # noqa: F821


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
    with pytest.raises(ValueError, match="JSON has no Path"):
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
    with pytest.raises(ValueError, match=r"not a valid Export \| Digest"):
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
