"""Checks that no code decides by an error's text, or edits it, where a type or a field can tell."""

import ast
import re

import pytest

from tests.architecture.modules import Module, all_modules, dotted

pytestmark = pytest.mark.extended

ERROR = re.compile(r"(^|[._])(error|problem|cause|failure|refusal|stopped|exception|exc|e)$")
REPLY = re.compile(r"(^|[._])(error|problem|failure|refusal|refused|reply)\.(text|sentence)$")
METHODS = {"startswith", "endswith", "partition", "rpartition", "split", "rsplit", "find", "index"}
METHODS |= {"replace", "removeprefix", "removesuffix", "count"}
# Who may read an error's text, and why. Paths are below dynamo_ray/.
ALLOWED = {
    "released members send no code for it, so only their text tells": [
        "admin/status.py:_ask",
        "client/transport/seeds.py:sign_of",
        "cluster/connecting/sessions.py:connect_first",
        "wire/peers.py:_retry_later",
    ],
    "Ray, pyarrow, Python or a codec has no type for it": [
        "actors/ray_cluster/attaching.py:_connect_error",
        "actors/ray_cluster/local_ray.py:start_here",
        "actors/ray_cluster/scheduling.py:create_actor",
        "cli/bulk/csv_rows.py",
        "client/blocking/methods.py:begin",
        "client/coding.py:decode",
        "storage/locations.py",
        "storage/remote/",
        "wire/tls/certificates.py",
    ],
    "in Redis's protocol, an error's first word is its code": ["add_ons/redis/"],
    "the simulator checks what users read": ["add_ons/first_seen/sim/"],
}
PLACES = [place for places in ALLOWED.values() for place in places]


def is_text(node, names):
    """Return whether an expression is an error's text, or is made from one. `names` hold such."""
    match node:
        case ast.Call(func=ast.Name(id="str" | "repr"), args=[given]):
            return bool(ERROR.search(dotted(given)))
        case ast.Call(func=ast.Name(id="map"), args=[ast.Name(id="str"), given]):
            return bool(ERROR.search(dotted(given).removesuffix("s")))
        case ast.Call(func=ast.Attribute(attr="join"), args=[given]):
            return is_text(given, names)
        case ast.Call(func=ast.Attribute(value=value)) | ast.Subscript(value=value):
            return is_text(value, names)
        case ast.Attribute(attr="args", value=value):
            return bool(ERROR.search(dotted(value)))
        case ast.JoinedStr(values=[ast.FormattedValue(value=value)]):
            return bool(ERROR.search(dotted(value)))
        case ast.BoolOp(values=values):
            return any(is_text(one, names) for one in values)
    return dotted(node) in names or bool(REPLY.search(dotted(node)))


def reads_text(node, names):
    match node:
        case ast.Compare(left=left, ops=[ast.In() | ast.NotIn()], comparators=[right]):
            return is_text(right, names) or is_text(left, names)
        case ast.Compare(left=left, ops=[ast.Eq() | ast.NotEq()], comparators=[right]):
            # Comparing two errors, to log each only once, depends on no wording.
            sides = (left, right), (right, left)
            return any(is_text(one, names) and is_fixed(other) for one, other in sides)
        case ast.Call(func=ast.Attribute(attr=method, value=value), args=args):
            is_pattern = method in ("search", "match", "fullmatch", "sub", "findall")
            given = args if is_pattern else [value] if method in METHODS else []
            return any(is_text(one, names) for one in given)
    return False


def is_fixed(node):
    return isinstance(node, ast.Constant | ast.JoinedStr) or dotted(node).isupper()


def texts_in(function):
    """Return the names of a function's variables and arguments that hold an error's text."""
    given = (one for one in function.args.args if one.annotation)
    names = {one.arg for one in given if one.arg == "error" and dotted(one.annotation) == "str"}
    for node in ast.walk(function):
        match node:
            case ast.Assign(targets=[ast.Tuple(elts=targets)], value=ast.Tuple(elts=values)):
                pairs = zip(targets, values, strict=False)
            case ast.Assign(targets=[target], value=value) | ast.NamedExpr(target, value):
                pairs = [(target, value)]
            case _:
                continue
        names |= {to.id for to, one in pairs if isinstance(to, ast.Name) and is_text(one, names)}
    return names


def readers_in(module):
    """Return `module:function` for each function that searches or edits an error's text."""
    found = set()
    for function in module.nodes(ast.FunctionDef, ast.AsyncFunctionDef):
        names, nodes = texts_in(function), [*ast.iter_child_nodes(function)]
        for node in nodes:
            if reads_text(node, names):
                found.add(f"{module.path.removeprefix('dynamo_ray/')}:{function.name}")
            if not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                nodes += ast.iter_child_nodes(node)
    return found


def is_at(reader, place):
    return place in (reader, reader.partition(":")[0]) or (
        place.endswith("/") and reader.startswith(place)
    )


@pytest.fixture(scope="module")
def readers():
    return {one for module in all_modules() if module.is_product for one in readers_in(module)}


def test_only_the_listed_places_read_the_text_of_an_error(readers):
    others = {one for one in readers if not any(is_at(one, place) for place in PLACES)}
    assert not others, "use the error's type, or `parts_of` and `reword`"


def test_every_listed_place_still_reads_one(readers):
    assert [place for place in PLACES if not any(is_at(one, place) for one in readers)] == []


@pytest.mark.parametrize(
    "line",
    [
        "return 'is full' in str(error)",
        "return str(self.problem).partition(';')[0]",
        "return str(error).lower().startswith('no')",
        "return re.sub('nothing was applied', '', str(error))",
        "return PATTERN.search(error.args[0])",
        "text = f'{error}'; return text.replace('a', 'b')",
        "return reply.text == FULL",
        "return (str(error) or repr(error)).split('; ')",
    ],
)
def test_each_way_to_read_a_text_is_noticed(line):
    module = Module("dynamo_ray/admin/restore.py", f"def run():\n    {line}\n")
    assert readers_in(module) == {"admin/restore.py:run"}
