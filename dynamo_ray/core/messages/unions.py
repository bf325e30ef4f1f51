"""The families of messages, as unions. A message that is in none of them cannot be encoded."""

from dynamo_ray.core.messages.exact import ClientExact, ExactDone, FetchedExact, FetchExact, Operate
from dynamo_ray.core.messages.messages import (
    ClientClocks,
    ClientGet,
    ClientPut,
    ClientTraced,
    Fetch,
    Fetched,
    GetDone,
    Merge,
    Merged,
    Mint,
    Minted,
    PutDone,
    Refused,
    Traced,
)
from dynamo_ray.core.messages.paxos import (
    Accept,
    Accepted,
    Ballots,
    CompareRegisters,
    CutoffSet,
    FloorRaised,
    Forget,
    Forgotten,
    ListBallots,
    ListRegisters,
    MissedWrites,
    RaiseFloor,
    RecoveredRegisters,
    RecoverRegisters,
    RegisterDigests,
    RegistersTransferred,
    SetCutoff,
    TransferRegisters,
    Vote,
    Voted,
)
from dynamo_ray.core.messages.ranges import ClientRange, Range, Ranged, RangeDone
from dynamo_ray.core.messages.repair import (
    CommitTransfer,
    Compare,
    Compared,
    CompareLeaves,
    CompareSubtrees,
    Confirm,
    Confirmed,
    Copied,
    Copy,
    Enumerate,
    Enumerated,
    FetchBlock,
    FingerprintList,
    LeafDigests,
    ListFingerprints,
    MergeBlock,
    Offer,
    Offered,
    Reap,
    RestoreFetch,
    RestoreMerge,
    Scan,
    Scanned,
    SubtreeDigests,
    TransferCommitted,
)
from dynamo_ray.core.messages.watches import ClientPoll, Notices, Poll

# ---- between members

DataRequest = Mint | Merge | Fetch
"""A read or write of ordinary keys."""
AcceptorRequest = Accept | Vote | RecoverRegisters | Forget | ListBallots | SetCutoff
"""The messages that the owners of exact keys send to each other."""
ExactRepairRequest = CompareRegisters | ListRegisters | MissedWrites
ExactRequest = (
    AcceptorRequest | ExactRepairRequest | Operate | FetchExact | TransferRegisters | RaiseFloor
)
ComparisonRequest = Compare | CompareSubtrees | Enumerate
FingerprintRequest = CompareLeaves | ListFingerprints | FetchBlock
RepairRequest = FingerprintRequest | ComparisonRequest | Confirm | Reap | Offer | CommitTransfer
CoordinatorRequest = DataRequest | Operate | FetchExact
"""The requests that a coordinator sends to the owners of a client's keys."""
BlockRequest = MergeBlock | RestoreFetch | RestoreMerge
NodeRequest = DataRequest | ExactRequest | RepairRequest | BlockRequest | Copy | Scan | Range

AcceptorReply = Accepted | Voted | RecoveredRegisters | Forgotten | Ballots | CutoffSet
ExactReply = (
    AcceptorReply
    | RegisterDigests
    | ExactDone
    | FetchedExact
    | RegistersTransferred
    | Notices
    | FloorRaised
)
ComparisonReply = LeafDigests | FingerprintList | Compared | SubtreeDigests | Enumerated
RepairReply = ComparisonReply | Confirmed | Offered | TransferCommitted
PageReply = Copied | Scanned | Ranged
NodeReply = Minted | Merged | Fetched | ExactReply | RepairReply | PageReply | Refused
PeerResult = NodeReply | None
"""A node's reply, or None if the request failed or timed out."""

# ---- between a client and a coordinator

ClientRequest = ClientPut | ClientGet | ClientClocks | ClientExact
ClientReply = PutDone | GetDone | ExactDone | Refused

Request = NodeRequest | Poll | ClientRequest | ClientRange | ClientPoll | ClientTraced
Message = Request | NodeReply | ClientReply | RangeDone | Traced
