"""Encodes PyTorch tensors for the codecs. torch is imported only to decode one."""

import math
import sys
from typing import Any

from dynamo_ray.errors import WrongTypeError

MAX_DIMENSIONS = 64
# The bytes of an element, by the name of its dtype in torch. A stored name selects only these.
_ITEM_BYTES = {
    **dict.fromkeys(("bool", "uint8", "int8", "float8_e8m0fnu"), 1),
    **dict.fromkeys(("float8_e4m3fn", "float8_e4m3fnuz", "float8_e5m2", "float8_e5m2fnuz"), 1),
    **dict.fromkeys(("uint16", "int16", "float16", "bfloat16"), 2),
    **dict.fromkeys(("uint32", "int32", "float32", "complex32"), 4),
    **dict.fromkeys(("uint64", "int64", "float64", "complex64"), 8),
    "complex128": 16,
}
_AS_BOOL = bytes([0] + [1] * 255)


def is_tensor(kind: type) -> bool:
    """Return whether `kind` is torch.Tensor or torch.nn.Parameter, without importing torch."""
    tensor = getattr(sys.modules.get("torch"), "Tensor", None)
    return kind is tensor or kind is getattr(sys.modules.get("torch.nn"), "Parameter", None)


def to_fields(tensor: Any) -> list[Any]:
    """Return a tensor's dtype, shape, whether it is a parameter and requires grad, and its data."""
    torch = sys.modules["torch"]
    dtype = str(tensor.dtype).removeprefix("torch.")
    if problem := _problem(tensor, dtype):
        raise WrongTypeError(f"cannot store {problem}")
    data = bytearray(tensor.numel() * _ITEM_BYTES[dtype])
    try:
        if data:  # the copy resolves strides, and lazy conjugation and negation
            torch.frombuffer(data, dtype=tensor.dtype).view(tensor.shape).copy_(tensor.detach())
    except RuntimeError as error:
        raise WrongTypeError(
            "cannot read the tensor's elements; store it outside of transforms such as torch.vmap"
        ) from error
    if dtype == "bool":  # a view of other bytes may hold more than 0 and 1
        data = data.translate(_AS_BOOL)
    return [dtype, [*tensor.shape], type(tensor) is not torch.Tensor, tensor.requires_grad, data]


def _problem(tensor: Any, dtype: str) -> str:
    """Return what kind of tensor this is and how to convert it, or "" if it can be stored."""
    if tensor.is_meta:
        return "a tensor on the device meta, which has no data; store its shape"
    if tensor.device.type != "cpu":
        return f"a tensor on the device {tensor.device}; move it with .cpu()"
    if tensor.is_nested:
        return "a nested tensor; store the tensors of .unbind()"
    if tensor.layout != sys.modules["torch"].strided:
        return f"a tensor with the layout {tensor.layout}; convert it with .to_dense()"
    if tensor.is_quantized:
        return "a quantized tensor; convert it with .dequantize()"
    if dtype not in _ITEM_BYTES:
        return f"a tensor of dtype {dtype}; store .view(torch.uint8)"
    if any(getattr(tensor, "names", ())):
        return "a tensor with named dimensions; drop the names with .rename(None)"
    if tensor.dim() > MAX_DIMENSIONS:
        return f"a tensor with more than {MAX_DIMENSIONS} dimensions; reshape it"
    return ""


def from_fields(
    dtype: str, shape: list[int], is_parameter: bool, requires_grad: bool, data: bytes
) -> Any:
    """Return a new, contiguous tensor on the CPU. Raises ValueError if the fields are invalid."""
    if dtype not in _ITEM_BYTES:
        raise ValueError(f"the tensor has the unknown dtype {dtype:.30}; upgrade dynamo_ray")
    is_shape = len(shape) <= MAX_DIMENSIONS and all(type(n) is int and n >= 0 for n in shape)
    if not is_shape or math.prod(shape) * _ITEM_BYTES[dtype] != len(data):
        raise ValueError("the value is damaged (invalid shape)")
    if dtype == "bool" and data.translate(_AS_BOOL) != data:
        raise ValueError("the value is damaged (invalid booleans)")
    try:
        import torch
    except ImportError as error:
        raise ValueError(
            f"the value holds a PyTorch tensor, but torch cannot be imported ({error}); install it"
        ) from error
    if not hasattr(torch, dtype):
        raise ValueError(f"this release of torch lacks the tensor's dtype {dtype}; upgrade torch")
    try:
        tensor = torch.empty(shape, dtype=getattr(torch, dtype), device="cpu")
        if data:
            tensor.copy_(torch.frombuffer(bytearray(data), dtype=tensor.dtype).view(shape))
        if is_parameter:
            return torch.nn.Parameter(tensor, requires_grad)
        return tensor.requires_grad_(requires_grad)
    except RuntimeError as error:  # such as integers that require grad
        raise ValueError("the value is damaged (invalid tensor)") from error


def without_rest_of_storage(tensor: Any) -> Any:
    """Return a copy of a view that uses only a part of its storage, or else `tensor` itself."""
    torch = sys.modules["torch"]
    if type(tensor) is not torch.Tensor or tensor.is_nested or tensor.layout != torch.strided:
        return tensor
    # A dimension that repeats its elements, as after `expand`, goes on sharing them.
    own = tensor.detach()
    for dimension, (size, stride) in enumerate(zip(tensor.shape, tensor.stride(), strict=True)):
        own = own.narrow(dimension, 0, 1) if size and not stride else own
    if own.numel() * own.element_size() >= tensor.untyped_storage().nbytes():
        return tensor
    copy = own.clone().expand(tensor.shape).requires_grad_(tensor.requires_grad)
    vars(copy).update(vars(tensor))
    return copy
