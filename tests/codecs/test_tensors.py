"""Tests of PyTorch tensors in the codecs. `make release-check stages=torch` installs torch."""

from __future__ import annotations

import random
import subprocess
import sys
import warnings
from contextlib import suppress
from dataclasses import make_dataclass
from pathlib import Path

import pydantic
import pytest

import dynamo_ray
from dynamo_ray import WrongTypeError, codec
from dynamo_ray.add_ons.rows.inference import inferred_array
from dynamo_ray.testing import InProcessCluster

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::UserWarning")]

SAMPLE = Path(__file__).parents[1] / "stored" / "objects" / "tensors"
DTYPES = """
    bool uint8 uint16 uint32 uint64 int8 int16 int32 int64 float16 bfloat16 float32 float64
    complex32 complex64 complex128
    float8_e4m3fn float8_e4m3fnuz float8_e5m2 float8_e5m2fnuz float8_e8m0fnu
""".split()
_, encode, decode = codec("objects")


@pytest.fixture
def torch():
    return pytest.importorskip("torch", reason="needs PyTorch")


def described(tensor):
    return type(tensor), tensor.dtype, tensor.shape, tensor.requires_grad, tensor.tolist()


@pytest.mark.parametrize("name", DTYPES)
def test_every_bit_of_each_dtype_comes_back(torch, name):
    dtype = getattr(torch, name)
    data = [*random.Random(1).randbytes(600 * dtype.itemsize)]
    bits = torch.tensor(data, dtype=torch.uint8) % 2 if name == "bool" else torch.tensor(data)
    tensor = bits.to(torch.uint8).view(dtype).reshape(20, 30)
    for one in (tensor, tensor.T, tensor[3:9:2, 5], tensor[1, 1], tensor[:0]):
        back = decode(encode(one))
        assert (type(back), back.dtype, back.shape) == (torch.Tensor, dtype, one.shape)
        flat = torch.empty(one.numel(), dtype=dtype).copy_(one.reshape(-1))
        assert back.reshape(-1).view(torch.uint8).tolist() == flat.view(torch.uint8).tolist()


def test_views_and_parameters_come_back_as_independent_tensors(torch):
    grid = torch.arange(24.0).reshape(2, 3, 4)
    waves = torch.complex(grid, grid + 1)
    weight = torch.nn.Parameter(grid.bfloat16())
    for tensor in (
        *(grid.permute(2, 0, 1), grid[1, :, ::2], grid[0, 0].expand(3, 4), grid.unfold(2, 2, 1)),
        *(waves.conj(), waves.conj().imag, torch.tensor([0, 2], dtype=torch.uint8).view(bool)),
        *(weight, weight * 2, weight[0], torch.nn.Parameter(grid.long(), requires_grad=False)),
    ):
        back = decode(encode(tensor))
        assert described(back) == described(tensor)
        assert back.is_contiguous() and back.is_leaf and back.untyped_storage().resizable()


@pytest.mark.parametrize("name", ["objects", "cloudpickle"])
def test_view_holds_only_its_own_elements(torch, name):
    table = torch.arange(100_000.0).reshape(1000, 100)
    learnt = table.clone().requires_grad_()
    for view in (table[7], table[:50, 3], table[7, 7], learnt[7], torch.nn.Parameter(table[7])):
        data = codec(name).encode({"row": view})
        assert len(data) < 1500
        assert described(codec(name).decode(data)["row"]) == described(view)


def test_pickled_view_keeps_its_attributes_and_repeats_no_elements(torch):
    view = torch.arange(100_000.0)[:10].expand(100_000, 10)
    view.unit = "m"
    data = codec("cloudpickle").encode(view)
    back = codec("cloudpickle").decode(data)
    assert len(data) < 1500 and back.unit == "m" and torch.equal(back, view)


def test_unusual_tensors_can_still_be_pickled(torch):
    dense = torch.eye(3)
    quantized = torch.quantize_per_tensor(dense, 0.5, 0, torch.qint8)
    for tensor in (dense.to_sparse(), quantized[1], torch.empty(9, device="meta")[:2], dense[:0]):
        back = codec("cloudpickle").decode(codec("cloudpickle").encode(tensor))
        assert repr(back) == repr(tensor)


def test_tensors_as_keys_and_set_items_keep_their_own_data(torch):
    tensors = [torch.full([size], size) for size in range(9, 0, -1)]
    by_tensor, in_set = decode(encode([{one: -one for one in tensors}, set(tensors)]))
    assert [(k.tolist(), v.tolist()) for k, v in by_tensor.items()] == [
        ([size] * size, [-size] * size) for size in range(9, 0, -1)
    ]
    assert sorted(one.tolist() for one in in_set) == [[size] * size for size in range(1, 10)]


def test_training_resumes_from_a_checkpoint_in_the_store(torch):
    def new():
        model = torch.nn.Sequential(torch.nn.Linear(3, 2), torch.nn.BatchNorm1d(2))
        return model, torch.optim.Adam(model.parameters())

    def step(model, optimizer):
        optimizer.zero_grad()
        model(torch.eye(3)).pow(3).sum().backward()
        optimizer.step()
        return [one.tolist() for one in model.state_dict().values()]

    first, second = new(), new()
    step(*first)
    with InProcessCluster(), dynamo_ray.connect("shop", codec="objects") as client:
        client.put("checkpoint", [part.state_dict() for part in first])
        for part, state in zip(second, client.get("checkpoint").value, strict=True):
            part.load_state_dict(state)
    assert step(*second) == step(*first)


def test_tensor_can_be_a_codec_or_a_field(torch):
    weight = torch.nn.Parameter(torch.ones(2))
    config = pydantic.ConfigDict(arbitrary_types_allowed=True)
    model = pydantic.create_model("Layer", __config__=config, weight=(torch.Tensor, torch.zeros(2)))
    for kind in (model, make_dataclass("Layer", [("weight", torch.Tensor | float)])):
        for tensor in (weight, weight.detach()):
            back = codec(kind).decode(codec(kind).encode(kind(weight=tensor)))
            assert described(back.weight) == described(tensor)
    assert codec(model).decode(codec(model).encode(model())).weight.tolist() == [0, 0]
    assert described(codec(torch.Tensor).decode(encode(weight))) == described(weight)
    for kind, value in ((torch.nn.Parameter, torch.ones(2)), (float, torch.ones(()))):
        with pytest.raises(WrongTypeError, match="not Tensor"):
            codec(kind).encode(value)


@pytest.mark.parametrize("shape", [(), (1,), (2, 2)])
def test_tensors_stay_tensors_in_a_column_of_a_dataset(torch, shape):
    for dtype in (torch.bfloat16, torch.int64):
        tensor = torch.ones(shape, dtype=dtype)
        assert [*map(described, inferred_array([tensor]).to_pylist())] == [described(tensor)]


def test_other_tensors_are_refused_with_advice(torch):
    dense = torch.eye(2)
    refused = {
        "device meta": torch.empty(2, device="meta"),
        "sparse_coo.*to_dense": dense.to_sparse(),
        "sparse_csr.*to_dense": dense.to_sparse_csr(),
        "unbind": torch.nested.nested_tensor([dense, dense[:1]]),
        "dequantize": torch.quantize_per_tensor(dense, 0.5, 0, torch.qint8),
        "dtype bits8": torch.empty(2, dtype=torch.bits8),
        "64 dimensions": torch.ones([1] * 65),
        "as_subclass": dense.as_subclass(type("Own", (torch.Tensor,), {})),
        "UninitializedParameter": torch.nn.UninitializedParameter(),
        "state_dict": torch.nn.Linear(1, 1),
        "plain tuple": dense.shape,
    }
    for advice, value in refused.items():
        with pytest.raises(WrongTypeError, match=advice):
            encode([value])
    with pytest.raises(WrongTypeError, match="vmap"):
        torch.vmap(encode)(dense)


def test_tensor_on_a_gpu_is_refused(torch, monkeypatch):
    tensor = torch.ones(2)
    monkeypatch.setattr(torch.Tensor, "device", torch.device("cuda:0"))
    with pytest.raises(WrongTypeError, match=r"cuda:0; move it with \.cpu\(\)"):
        encode(tensor)


def test_modes_of_torch_change_nothing(torch):
    weight = torch.nn.Parameter(torch.ones(2))
    for mode in (torch.inference_mode(), torch.no_grad(), torch.device("meta")):
        with mode, warnings.catch_warnings(action="error"):
            back = decode(encode(weight))
        assert described(back) == described(weight)


def test_damaged_tensors_raise_only_value_errors(torch):
    value = [torch.ones(2, 1), torch.tensor([True]), torch.empty(0, 2**40, 2**20), torch.tensor(1)]
    data = encode(value)
    for at in range(len(data)):
        with pytest.raises(ValueError):
            decode(data[:at])
        for byte in range(256):
            with suppress(ValueError):
                decode(data[:at] + bytes([byte]) + data[at + 1 :])


def test_stored_sample_is_read_and_written_unchanged(torch):
    value = [
        torch.tensor([[1.0, -2.0], [0.5, 3.0]], dtype=torch.bfloat16),
        torch.nn.Parameter(torch.tensor([1.5])),
        torch.tensor(True),
    ]
    assert [*map(described, decode(SAMPLE.read_bytes()))] == [*map(described, value)]
    assert encode(value) == SAMPLE.read_bytes()


@pytest.mark.usefixtures("torch")
def test_torch_is_imported_only_to_decode_a_tensor():
    program = f"""if True:
        import sys, dynamo_ray
        for name in ("objects", "cloudpickle", list[complex]):
            chosen = dynamo_ray.codec(name)
            chosen.decode(chosen.encode([1j]))
        assert "torch" not in sys.modules
        sys.modules["numpy"] = None  # torch does not need it
        objects, data = dynamo_ray.codec("objects"), open({str(SAMPLE)!r}, "rb").read()
        assert objects.encode(objects.decode(data)) == data
    """
    subprocess.run([sys.executable, "-c", program], check=True, timeout=280)


def test_module_loads_a_stored_state_dict_as_its_present_format(torch):
    from torch.ao.quantization import MinMaxObserver

    loaded = MinMaxObserver()
    loaded.load_state_dict(decode(encode(MinMaxObserver(eps=2**-12).state_dict())))
    assert loaded.eps.item() == 2**-12
