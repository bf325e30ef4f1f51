"""The commands of Redis that are not supported, each with the reason and an alternative."""

from dynamo_ray.add_ons.redis.logic.cell import CommandError, Refusal
from dynamo_ray.add_ons.redis.logic.databases import DATABASES
from dynamo_ray.add_ons.redis.logic.jobs import Words
from dynamo_ray.add_ons.redis.replies import text_of

READ_ONLY = "NOPERM the token is read-only; to write, use the client token as the password"
WRONG_DATABASE = (
    "ERR this connection has asked for a database that does not exist; give a number from 0 to"
    f" {DATABASES - 1} in the URL, or to SELECT"
)
_ONLY_STRINGS = "only strings are stored; "
_GROUPS = {
    _ONLY_STRINGS + "use one key per field, or one JSON value": (
        "HDEL HEXISTS HEXPIRE HEXPIREAT HEXPIRETIME HGET HGETALL HGETDEL HGETEX HINCRBY"
        " HINCRBYFLOAT HKEYS HLEN HMGET HMSET HPERSIST HPEXPIRE HPEXPIREAT HPEXPIRETIME HPTTL"
        " HRANDFIELD HSCAN HSET HSETEX HSETNX HSTRLEN HTTL HVALS"
    ),
    _ONLY_STRINGS + "use one key per member, and SCAN with MATCH to list them": (
        "SADD SCARD SDIFF SDIFFSTORE SINTER SINTERCARD SINTERSTORE SISMEMBER SMEMBERS SMISMEMBER"
        " SMOVE SPOP SRANDMEMBER SREM SSCAN SUNION SUNIONSTORE"
    ),
    _ONLY_STRINGS + "use a message queue or Redis itself for lists and streams": (
        "BLMOVE BLMPOP BLPOP BRPOP BRPOPLPUSH LINDEX LINSERT LLEN LMOVE LMPOP LPOP LPOS LPUSH"
        " LPUSHX LRANGE LREM LSET LTRIM RPOP RPOPLPUSH RPUSH RPUSHX XACK XADD XAUTOCLAIM XCLAIM"
        " XDEL XGROUP XINFO XLEN XPENDING XRANGE XREAD XREADGROUP XREVRANGE XSETID XTRIM"
    ),
    _ONLY_STRINGS + "keep the collection in one value, or use Redis itself for it": (
        "BZMPOP BZPOPMAX BZPOPMIN GEOADD GEODIST GEOHASH GEOPOS GEORADIUS GEORADIUSBYMEMBER"
        " GEORADIUSBYMEMBER_RO GEORADIUS_RO GEOSEARCH GEOSEARCHSTORE PFADD PFCOUNT PFMERGE SORT"
        " SORT_RO ZADD ZCARD ZCOUNT ZDIFF ZDIFFSTORE ZINCRBY ZINTER ZINTERCARD ZINTERSTORE"
        " ZLEXCOUNT ZMPOP ZMSCORE ZPOPMAX ZPOPMIN ZRANDMEMBER ZRANGE ZRANGEBYLEX ZRANGEBYSCORE"
        " ZRANGESTORE ZRANK ZREM ZREMRANGEBYLEX ZREMRANGEBYRANK ZREMRANGEBYSCORE ZREVRANGE"
        " ZREVRANGEBYLEX ZREVRANGEBYSCORE ZREVRANK ZSCAN ZSCORE ZUNION ZUNIONSTORE"
    ),
    "there is no pub/sub; poll a key, or use a message broker": (
        "PSUBSCRIBE PUBLISH PUBSUB PUNSUBSCRIBE SPUBLISH SSUBSCRIBE SUBSCRIBE SUNSUBSCRIBE"
        " UNSUBSCRIBE"
    ),
    "two keys cannot change together; use GET, SET and DEL, if that need not be atomic": (
        "MOVE RENAME RENAMENX"
    ),
    "several keys cannot change together; use GET and SET for each key": "BITOP MSETEX",
    "several keys cannot change together; let the clients SELECT the other database": "SWAPDB",
    "there are no functions; use EVAL": "FCALL FCALL_RO",
    "values have no Redis encoding here; use GET and SET, or `dynamo-ray dump --exact`": (
        "DUMP MIGRATE OBJECT RESTORE"
    ),
    "every coordinator serves all keys; connect as to a single Redis, without cluster mode": (
        "ASKING CLUSTER SENTINEL"
    ),
    "every write is replicated and fsynced already; see `dynamo-ray backup` for backups": (
        "BGREWRITEAOF BGSAVE FAILOVER LASTSAVE PSYNC REPLCONF REPLICAOF SAVE SLAVEOF SYNC WAITAOF"
    ),
    "the cluster is not managed through this port; see `dynamo-ray --help`": (
        "ACL DEBUG LATENCY MODULE MONITOR SHUTDOWN SLOWLOG"
    ),
}
REASONS = {name.encode(): reason for reason, names in _GROUPS.items() for name in names.split()}
_CROSS_SLOT = frozenset(b"BITOP MSETEX RENAME RENAMENX".split())  # as in Redis Cluster


def unsupported(name: str, reason: str, code: str = "ERR") -> Refusal:
    return Refusal(f"{code} {name} is not supported by dynamo_ray, because {reason}")


def unknown(words: Words) -> CommandError:
    """Return the error for a command that is not in the table of commands."""
    name = words[0][:128].upper()
    if name in REASONS:
        code = "CROSSSLOT" if name in _CROSS_SLOT else "ERR"
        return unsupported(name.decode(), REASONS[name], code)
    if name in (b"READONLY", b"READWRITE"):  # redis-cli ignores exactly this error
        return CommandError("ERR This instance has cluster support disabled")
    if b"." in name:
        return unsupported(text_of(name), "it has no modules; use Redis itself for them")
    # Clients recognise this wording, for example to fall back to an older command.
    shown = "".join(f"'{text_of(word, 32)}' " for word in words[1:5])
    return CommandError(
        f"ERR unknown command '{text_of(words[0])}', with args beginning with: {shown}"
    )
