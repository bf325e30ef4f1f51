"""The Redis commands that need several requests to the cluster: those that list keys, and COPY."""

from collections.abc import Awaitable, Callable

from dynamo_ray.add_ons.redis.commands.arguments import SYNTAX, database_number, integer
from dynamo_ray.add_ons.redis.commands.patterns import Pattern
from dynamo_ray.add_ons.redis.commands.plans import partly_applied
from dynamo_ray.add_ons.redis.deletion import Deletion
from dynamo_ray.add_ons.redis.logic.budget import OverBudget
from dynamo_ray.add_ons.redis.logic.cell import Cell, CommandError
from dynamo_ray.add_ons.redis.logic.consistency import MIN_ROUNDS, RESTLESS, cross_slot
from dynamo_ray.add_ons.redis.logic.databases import PREFIXES, stored_key
from dynamo_ray.add_ons.redis.logic.jobs import Step, Words
from dynamo_ray.add_ons.redis.logic.listings import ListingTrace
from dynamo_ray.add_ons.redis.replies import OK, Reply
from dynamo_ray.add_ons.redis.session import Session
from dynamo_ray.add_ons.redis.store import LATE_SHARE, PAGE_KEYS
from dynamo_ray.process import runtime

DEFAULT_COUNT = 10
SPARE_PAGES = 8  # that one SCAN may read beyond its COUNT, to get past deleted and expired keys
KEYS_PER_CHECK = 20  # matching one key can take some milliseconds
TOO_MANY_KEYS = (
    "ERR too many keys for one reply; use SCAN with a smaller COUNT, and keep to one connection"
)


class Matches:
    """Collects the keys that match a glob pattern. Raises CommandError if there are too many."""

    def __init__(self, pattern: Pattern, session: Session) -> None:
        self.keys: list[bytes] = []
        self._pattern, self._budget = pattern, session.budget
        self._prefix = PREFIXES[session.database]

    def add(self, keys: Words) -> None:
        budget, matching = self._budget, list[bytes]()
        keys = [key.removeprefix(self._prefix) for key in keys]
        budget.grant(len(keys))
        with budget:
            budget.check_slow()
            for at in range(0, len(keys), KEYS_PER_CHECK):
                budget.check()
                matching += filter(self._pattern.matches, keys[at : at + KEYS_PER_CHECK])
        try:
            budget.hold(matching)
        except OverBudget as excess:
            raise CommandError(TOO_MANY_KEYS) if excess.code == "ERR" else excess from None
        self.keys += matching


async def scan(session: Session, words: Words) -> Reply:
    if not words[1].isdigit() or len(words[1]) > 20 or int(words[1]) >= 2**64:
        raise CommandError("ERR invalid cursor")
    session.budget.check_slow()
    pattern, count, is_wanted_type = _scan_options(words[2:])
    if not is_wanted_type:
        return [b"0", []]
    cursors = session.server.cursors
    position = cursors.position(session.database, int(words[1]))
    found, left = Matches(pattern, session), position.page_size(count)
    pages_left = left // PAGE_KEYS + position.page_size(SPARE_PAGES)
    # One key more than wanted shows whether the scan is complete.
    pages = session.pages(session.database, pattern.prefix, position.after, left + 1)
    async for keys, end in pages:
        found.add(keys[:left])
        if keys[:left]:
            position = position._replace(after=keys[:left][-1])
        if len(keys) > left:
            return [b"%d" % cursors.remember(position), found.keys]
        left, pages_left = left - len(keys), pages_left - 1
        if pages_left == 0 and end is not None:
            return [b"%d" % cursors.remember(position._replace(after=end)), found.keys]
    return [b"0", found.keys]


def _scan_options(words: Words) -> tuple[Pattern, int, bool]:
    """Parse SCAN's options into (MATCH pattern, COUNT, whether TYPE is absent or "string")."""
    if len(words) % 2:
        raise CommandError(SYNTAX)
    options = dict(zip(map(bytes.upper, words[::2]), words[1::2], strict=True))
    count = integer(options[b"COUNT"]) if b"COUNT" in options else DEFAULT_COUNT
    if count < 1 or options.keys() - {b"MATCH", b"COUNT", b"TYPE"}:
        raise CommandError(SYNTAX)
    is_wanted_type = options.get(b"TYPE", b"string").lower() == b"string"
    return Pattern(options.get(b"MATCH", b"*")), count, is_wanted_type


async def keys(session: Session, words: Words) -> list[bytes]:
    session.budget.check_slow()
    pattern = Pattern(words[1])

    async def match(trace: ListingTrace | None) -> list[bytes]:
        session.budget.release()  # the keys of an earlier listing
        found = Matches(pattern, session)
        async for page, _ in session.pages(session.database, pattern.prefix, trace=trace):
            found.add(page)
        return found.keys

    return await _at_one_moment(session, match)


async def dbsize(session: Session, words: Words) -> int:
    async def count(trace: ListingTrace | None) -> int:
        return sum([len(page) async for page, _ in session.pages(session.database, trace=trace)])

    return await _at_one_moment(session, count)


async def randomkey(session: Session, words: Words) -> bytes | None:
    async def choose(trace: ListingTrace | None) -> bytes | None:
        chosen, seen = None, 0
        async for page, _ in session.pages(session.database, trace=trace):
            seen += len(page)
            if page and (at := runtime.rng().randrange(seen)) < len(page):
                chosen = page[at].removeprefix(PREFIXES[session.database])
        return chosen

    # Only "there is none" is a statement about all keys.
    return await _at_one_moment(session, choose, lambda chosen: chosen is not None)


async def _at_one_moment[T](
    session: Session,
    listing: Callable[[ListingTrace | None], Awaitable[T]],
    needs_no_proof: Callable[[T], bool] = lambda _: False,
) -> T:
    """Repeat `listing` until no key has changed since the one before, and return its result."""
    if not session.is_strict:
        return await listing(None)
    until = runtime.monotonic() + LATE_SHARE * session.server.store.timeout_s
    earlier, rounds = None, 0
    while rounds < MIN_ROUNDS or runtime.monotonic() < until:
        trace = ListingTrace(runtime.monotonic())
        result = await listing(trace)
        if needs_no_proof(result) or (earlier and trace.confirms(earlier, runtime.monotonic())):
            return result
        earlier, rounds = trace, rounds + 1
    raise CommandError(RESTLESS)


async def flush(all_databases: bool, session: Session, words: Words) -> Reply:
    """Run FLUSHDB or FLUSHALL: delete the keys that Redis clients can list, page by page.

    ASYNC waits too, because no client may find one of the keys after the reply.
    """
    if [word.upper() for word in words[1:]] not in ([], [b"SYNC"], [b"ASYNC"]):
        raise CommandError(SYNTAX)
    if session.is_strict:
        raise cross_slot(words[0].upper().decode())
    store = session.server.store
    deletion: Deletion | None = None  # of one page, while the next is listed
    try:
        async for page, _ in session.pages(None if all_databases else session.database):
            if deletion and await deletion.done:
                break
            deletion = Deletion(store, page)
            if session.server.samplings:
                session.sample(page, True)
    except CommandError as error:
        if deletion is None:
            raise
        await deletion.done  # or it could delete what the client writes next
        raise partly_applied(error) from None
    if deletion and (failure := await deletion.done):
        raise partly_applied(failure)
    return OK


async def copy(session: Session, words: Words) -> int:
    """COPY: an atomic read of the source, then a separate atomic write of the destination."""
    replaces, database, rest = False, session.database, iter(words[3:])
    for word in rest:
        if word.upper() == b"REPLACE":
            replaces = True
        elif word.upper() != b"DB" or (number := next(rest, None)) is None:
            raise CommandError(SYNTAX)
        else:
            database = database_number(number)
    source, destination = stored_key(session.database, words[1]), stored_key(database, words[2])
    if source == destination:
        raise CommandError("ERR source and destination objects are the same")
    if session.is_strict:
        raise cross_slot("COPY")

    def read(cell: Cell, _: Words) -> tuple[bytes | None, int]:
        return cell.value, cell.expiry_ms or 0

    def write(cell: Cell, _: Words) -> int:
        if not replaces and cell.value is not None:
            return 0
        cell.put(value, expiry_ms)
        return 1

    value, expiry_ms = await session.result(Step(source, read, (), False))
    return 0 if value is None else await session.result(Step(destination, write, (), True))
