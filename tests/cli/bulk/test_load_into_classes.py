"""Reads what `load` has stored with the codec `Json`, as docs/reference/values.md prints it."""

import json
import pickle
from dataclasses import dataclass, replace
from datetime import date
from decimal import Decimal

import cloudpickle
import pytest
from pydantic import BaseModel, Field, computed_field

import dynamo_ray
from tests.support.manual import program

pytestmark = pytest.mark.extended

FILES = {
    "rows.csv": "sku,price,stock,since\n007,12.50,3,2026-01-02\n",
    "rows.ndjson": '{"sku": "007", "price": 12.50, "stock": 3, "since": "2026-01-02"}\n',
}
FIELDS = {"sku": "007", "price": Decimal("12.50"), "stock": 3, "since": date(2026, 1, 2)}


@dataclass
class Product:
    sku: str
    price: Decimal
    stock: int
    since: date


class Model(BaseModel):
    sku: str
    price: Decimal
    stock: int
    since: date


@pytest.fixture(scope="module")
def codec_of():
    names = {"__name__": "__main__"}
    exec(program("docs/reference/values.md"), names)
    return names["Json"]


@pytest.fixture
def load(dr, carts, tmp_path):
    """A function that loads a file's text, and returns a client without a codec."""
    with dynamo_ray.connect("carts", timeout_s=30) as client:

        def load(name, text):
            (tmp_path / name).write_text(text)
            assert dr("load", str(tmp_path / name), "--key", "sku").code == 0
            return client

        yield load


@pytest.mark.parametrize("kind", [Product, Model])
@pytest.mark.parametrize("name", FILES)
def test_loaded_row_is_read_into_a_class(load, codec_of, name, kind):
    client = load(name, FILES[name])
    assert client.with_options(codec=codec_of(kind)).get("007").value == kind(**FIELDS)
    with pytest.raises(dynamo_ray.DecodeError, match=r"JSON.*docs/reference/values\.md"):
        _ = client.with_options(codec=kind).get("007").value


def test_update_writes_json_and_other_types_are_refused(load, codec_of):
    client = load("rows.csv", FILES["rows.csv"])
    sent = pickle.loads(cloudpickle.dumps(codec_of(Product)))  # as Ray sends it to a task
    products = client.with_options(codec=sent)
    products.update("007", lambda old: replace(old, stock=old.stock - 1))
    with pytest.raises(dynamo_ray.BadRequestError):
        products.update("007", lambda old: replace(old, stock="many"))
    stored = json.loads(client.get("007").value)
    assert stored == {"sku": "007", "price": "12.50", "stock": 2, "since": "2026-01-02"}


def test_model_writes_the_columns_that_it_has_read(load, codec_of):
    class Stocked(BaseModel):
        sku: str
        stock: int = Field(alias="In stock")

        @computed_field
        def is_sold_out(self) -> bool:
            return not self.stock

    client = load("rows.csv", "sku,In stock\n007,3\n")
    client.with_options(codec=codec_of(Stocked)).update("007", lambda old: old)
    assert json.loads(client.get("007").value) == {"sku": "007", "In stock": 3}


@pytest.mark.parametrize("kind", [Product, Model])
@pytest.mark.parametrize(
    ("text", "column"),
    [
        ("sku,price,stock,since,colour\n007,1,3,2026-01-02,red\n", "colour"),
        ("sku,price,stock,since\n007,1,,2026-01-02\n", "stock"),
        ("sku,stock,since\n007,3,2026-01-02\n", "price"),
    ],
)
def test_row_that_does_not_fit_is_refused_and_kept(load, codec_of, kind, text, column):
    client = load("rows.csv", text)
    before = client.get("007").value
    with pytest.raises(dynamo_ray.DecodeError, match=column):
        client.with_options(codec=codec_of(kind)).update("007", lambda old: old)
    assert client.get("007").value == before
