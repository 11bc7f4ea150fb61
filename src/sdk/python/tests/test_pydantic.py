"""Pydantic models as bodies."""

import dataclasses
import json
import subprocess
import sys
from datetime import datetime, timedelta, timezone
from decimal import Decimal
from pathlib import Path
from uuid import UUID

import pydantic
import pytest

import tertulia
from tertulia import Message


class Line(pydantic.BaseModel):
    unit_price: Decimal = pydantic.Field(alias="unitPrice")
    tags: set[str]


class Order(pydantic.BaseModel):
    id: UUID
    placed_at: datetime
    keeps_for: timedelta
    lines: list[Line]


@pydantic.dataclasses.dataclass
class Table:
    seats: frozenset[int]
    number: int = pydantic.Field(alias="tableNumber")


@dataclasses.dataclass
class Envelope:
    content: object


LINE = Line(unitPrice="2.50", tags={"hot"})
LINE_JSON = {"unitPrice": "2.50", "tags": ["hot"]}


def test_handler_can_parse_the_model_that_was_sent():
    now = datetime.now(timezone.utc)
    order = Order(id=UUID(int=7), placed_at=now, keeps_for=timedelta(hours=1), lines=[LINE])

    message = Message(order)

    assert message.content_type == "application/json"
    assert Order.model_validate_json(message.body) == order


def test_json_field_is_sent_as_the_text_that_the_model_accepts():
    class Report(pydantic.BaseModel):
        rows: pydantic.Json[list[int]]

    @pydantic.dataclasses.dataclass
    class Page:
        rows: pydantic.Json[list[int]]

    report = Report(rows="[1]")
    page = Page(rows="[1]")

    assert Report.model_validate_json(Message(report).body) == report
    assert pydantic.TypeAdapter(Page).validate_json(Message(page).body) == page


def test_computed_field_is_left_out():
    class Bill(pydantic.BaseModel, extra="forbid"):
        net: int

        @pydantic.computed_field
        def gross(self) -> int:
            return 2 * self.net

    assert Bill.model_validate_json(Message(Bill(net=1)).body) == Bill(net=1)


def test_serialization_alias_names_the_field_in_the_message():
    class Seat(pydantic.BaseModel):
        table_id: int = pydantic.Field(
            serialization_alias="tableId",
            validation_alias=pydantic.AliasChoices("table_id", "tableId"),
        )

    message = Message(Seat(table_id=4))

    assert message.json() == {"tableId": 4}
    assert Seat.model_validate_json(message.body) == Seat(table_id=4)


def test_models_nest_in_containers_and_dataclasses():
    body = {UUID(int=7): [Envelope(LINE), Envelope(Table(seats={1}, tableNumber=4))]}

    [contents] = Message(body).json().values()

    assert contents == [{"content": LINE_JSON}, {"content": {"seats": [1], "tableNumber": 4}}]


def test_model_decides_how_it_is_serialized():
    class Card(pydantic.BaseModel):
        number: str
        pin: str = pydantic.Field(exclude=True)
        holder: Envelope

        @pydantic.field_serializer("number")
        def last_digits(self, number):
            return number[-4:]

    card = Card(number="4242424242421234", pin="0000", holder=Envelope("Ana"))

    assert Message(card).json() == {"number": "1234", "holder": {"content": "Ana"}}
    assert Message(pydantic.RootModel[list[Line]]([LINE])).json() == [LINE_JSON]


def test_class_of_a_model_is_rejected():
    with pytest.raises(TypeError, match="cannot encode"):
        Message(Line)


@pytest.mark.skipif(sys.version_info >= (3, 14), reason="Pydantic 1 does not support this Python")
def test_model_of_version_1_is_sent():
    from pydantic import v1

    class OldLine(v1.BaseModel):
        sent_at: datetime = v1.Field(alias="sentAt")
        tags: set[str]

    line = OldLine(sentAt=datetime(2030, 1, 2, tzinfo=timezone.utc), tags={"hot"})

    assert OldLine.parse_raw(Message(line).body) == line
    assert Message([Envelope(line)]).json() == [{"content": json.loads(line.json(by_alias=True))}]


def test_package_does_not_import_pydantic():
    program = "import sys, tertulia; tertulia.Message({}); sys.exit('pydantic' in sys.modules)"

    subprocess.run(
        [sys.executable, "-c", program], cwd=Path(tertulia.__path__[0]).parent, check=True
    )
