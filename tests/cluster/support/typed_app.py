"""An application whose types and handlers invite values that would arrive changed."""

from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum
from typing import Annotated, Any, Literal, ReadOnly, TypedDict
from uuid import UUID, uuid4

from pydantic import AfterValidator, BaseModel, Field

from falconq_cluster.client import Handlers, Queue


@dataclass
class Refund:
    order: int


@dataclass
class PartialRefund(Refund):
    cents: int


class Paid(BaseModel):
    order: int


class Declined(BaseModel):
    order: int


class Cat(BaseModel):
    name: str


class Dog(BaseModel):
    name: str


class User(BaseModel):
    name: str


class UserInDB(User):
    password_hash: str


class Payment(StrEnum):
    FAILED = "failed"


class Shipment(StrEnum):
    FAILED = "failed"
    SENT = "sent"


class Request(BaseModel):
    status: Payment | Shipment | None = None
    carrier_status: Shipment | str = ""
    refund: Refund | None = None
    pets: list[Cat | Dog] = []
    user: User | None = None
    cents: Annotated[int, AfterValidator(lambda euros: euros * 100)] = 0
    dry_run: bool = Field(default=False, exclude=True)


class Change(BaseModel):
    user: int
    name: str | None = None
    email: str | None = None
    is_active: bool = True
    tags: list[str] = Field(default_factory=list)
    id: UUID = Field(default_factory=uuid4)


class Export(BaseModel):
    format: Literal["pdf"]


class Parcel(BaseModel):
    address: Address


class Address(BaseModel):
    zip_code: str = Field(default="", serialization_alias="zipCode")


class Reminder(BaseModel):
    at: datetime


type Json = dict[str, Json] | list[Json] | str | int | float | bool | None


class Account(TypedDict):
    id: ReadOnly[int]


REQUESTS = Queue("requests", Request)
EXPORTS = Queue("exports", Export, str)
REFUNDS = Queue("refunds", Refund, Paid | Declined)
SIGNUPS = Queue("signups", str, User)
CHANGES = Queue("changes", Change, dict[str, Any])
PARCELS = Queue("parcels", Parcel, str)
REMINDERS = Queue("reminders", Reminder, str)
ORDERS = Queue("orders", int, keep_outcome_ms="1h")

handlers = Handlers(wait_ms=100)
handlers.on(REFUNDS)(lambda job: (Paid if job.message.order else Declined)(order=job.message.order))
handlers.on(SIGNUPS)(lambda job: UserInDB(name=job.message, password_hash="hashed"))
handlers.on(CHANGES)(lambda job: job.message.model_dump(mode="json", exclude_unset=True))
handlers.on(PARCELS)(lambda job: job.message.address.zip_code)
handlers.on(REMINDERS)(lambda job: job.message.at.isoformat())
handlers.on(ORDERS)(lambda job: REFUNDS.forward(job, [PartialRefund(job.message, 500)]))
