"""Connections to seed addresses, from which a client without a coordinator learns the members."""

from asyncio import CancelledError
from collections.abc import Callable, Collection, Iterable

from dynamo_ray.core.client.patience import Sign
from dynamo_ray.core.membership.membership import MemberRecord
from dynamo_ray.errors import AuthenticationError, OtherReleaseError
from dynamo_ray.process import runtime
from dynamo_ray.wire.errors import BusyError, RefusalCode, RefusedError
from dynamo_ray.wire.open_files import AT_LIMIT
from dynamo_ray.wire.peers import Address, Peer

FIRST_ATTEMPTS = 3


class Seeds:
    """Connects to a few random seed addresses, and to more of them until a member answers."""

    def __init__(self, peer_at: Callable[[Address], Peer]) -> None:
        self.peers: list[Peer] = []
        self._peer_at = peer_at
        self._untried: list[Address] = []

    @property
    def have_all_failed(self) -> bool:
        return not self._untried and all(peer.problem for peer in self.peers)

    def add(self, addresses: Iterable[Address]) -> None:
        """Add addresses, to be tried before those that were added earlier."""
        known = {peer.address for peer in self.peers}.union(self._untried)
        new = [address for address in dict.fromkeys(addresses) if address not in known]
        if len(new) > FIRST_ATTEMPTS:
            runtime.rng().shuffle(new)
        self._untried[:0] = new

    def try_more(self) -> None:
        """Start connecting to more seed addresses, doubling the number of connection attempts."""
        count = max(FIRST_ATTEMPTS, len(self.peers))
        addresses, self._untried = self._untried[:count], self._untried[count:]
        for peer in map(self._peer_at, addresses):
            self.peers.append(peer)
            peer.start()

    def take_coordinators(self, coordinators: Collection[MemberRecord], all_: bool) -> list[Peer]:
        """Remove and return the peers that reach a coordinator at another address, or `all_`."""
        ids = {one.member for one in coordinators}
        advertised = () if all_ else {(one.host, one.port) for one in coordinators}
        taken = [
            peer
            for peer in self.peers
            if peer.connection and peer.connection.welcome and peer.address not in advertised
            if peer.connection.welcome.identity.server_id in ids
        ]
        self.peers = [peer for peer in self.peers if peer not in taken]
        return taken

    def raise_if_refused(self) -> None:
        """Raise AuthenticationError if any address rejected this client's token or release."""
        # Call this only after all have failed. One rejection alone proves nothing, because an
        # outdated address may now belong to another cluster.
        for peer in self.peers:
            problem = peer.problem
            if isinstance(problem, RefusedError) and problem.code is not RefusalCode.BUSY:
                if problem.code is RefusalCode.OTHER_PROTOCOL:
                    raise OtherReleaseError(problem.sentence) from problem
                raise AuthenticationError(_refusal(problem, peer.address)) from problem

    def close(self) -> None:
        """Close all connections, and forget all addresses."""
        peers, self.peers, self._untried = self.peers, [], []
        for peer in peers:
            peer.close()


def sign_of(peers: Collection[Peer]) -> Sign:
    """Return what the attempts to connect have shown of the cluster."""
    for peer in peers:
        is_turned_away = getattr(peer.problem, "code", None) is RefusalCode.BUSY
        if peer.connected or (is_turned_away and AT_LIMIT not in str(peer.problem)):
            return Sign.BUSY
    ahead = {peer.queue.last_error for peer in peers if peer.queue}  # how those attempts ended
    if any(peer.is_waiting for peer in peers) or ahead & {BusyError, CancelledError}:
        return Sign.SILENT
    return Sign.QUEUED if ahead & {None, RefusedError} else Sign.NONE


def _refusal(problem: RefusedError, address: Address) -> str:
    if problem.code is RefusalCode.CERTIFICATE:  # the client rejected the member's certificate
        return problem.sentence
    return f"{address[0]}:{address[1]} refused the connection: {problem}"
