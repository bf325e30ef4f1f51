/* A put or delete without a context replaces every value that was acknowledged before it began.
 *
 * One key has three owners; W = 2 and R = 2. A copy of the key is two sets of versions: those that
 * it has seen, and those of them that are live. A delete is a version like any other.
 *
 * The protocol:
 *  1. Any owner mints the put. The new version replaces what that owner holds, which may be little.
 *  2. The coordinator sends it to the other owners. One that has seen more reports its copy.
 *  3. The coordinator waits for two owners that do not doubt their copy, or for all three.
 *  4. If the reports show a survivor, the coordinator gives the client a context that covers all
 *     that they show. The client puts the value again with that context, and only then returns.
 *     A version is no survivor if the put's minter made it later, or if it has replaced the put and
 *     is the only one left.
 *  5. If they show no survivor but something new, the coordinator stores that on two owners.
 *
 * The history: owners 0 and 1 have acknowledged OLD. Programs A and B overwrite the key, together or
 * in turn. One of four things disturbs them: a repair merges one owner's copy into another's; A's
 * client resends its put, and both attempts go on at any later time; in place of B, a program passes
 * the context of a read; or owner 0 has lost its disk.
 *
 * Left out: stand-ins, changes of owners, expiry, the removal of tombstones, and a put that is
 * minted at two owners (here a resent put always reaches an owner that has seen it).
 */

#define OLD    1
#define EDIT   2                   /* the version of the program that passes a context */
#define FIRST(p)  (4 << 2 * (p))   /* the versions of program p, where A is 0 and B is 1 */
#define SECOND(p) (8 << 2 * (p))
#define BOTH(p)   (FIRST(p) | SECOND(p))
#define NOBODY 3

typedef Copy { byte seen; byte live };
Copy at[3];
byte doubter = NOBODY; /* the owner that has lost its disk, until it has copied the others */
byte minter[2] = NOBODY, minted_later[2];
bool answered[2], returned[2]; /* the client has taken an answer; its call has ended */
bool may_resend;
byte earlier[2];       /* the versions of the calls that had returned when program p began */

/* A version stays live if both copies hold it, or if one does and the other has not seen it. */
#define LIVE(a, b) ((a.live & b.live) | (a.live & ~b.seen) | (b.live & ~a.seen))

inline merge(into, from) { into.live = LIVE(into, from); into.seen = into.seen | from.seen }
inline any(owner) { if :: owner = 0 :: owner = 1 :: owner = 2 fi }
inline another(owner, than) { if :: owner = (than + 1) % 3 :: owner = (than + 2) % 3 fi }

/* Mint `version` at `owner`. `sent` holds the context before, and the delta afterwards. */
inline mint(owner, version, sent) {
    sent.seen = sent.seen | version; sent.live = version;
    merge(at[owner], sent);
    minted_later[0] = minted_later[0] | (minter[0] == owner -> version : 0);
    minted_later[1] = minted_later[1] | (minter[1] == owner -> version : 0)
}

#ifdef BROKEN_DOUBTER_COUNTS
#define IS_ENOUGH true
#else
#define IS_ENOUGH (!is_doubted)
#endif
#ifdef BROKEN_COORDINATOR_PUTS_AGAIN
#define IS_AWAITED (!answered[p] || returned[p])
#else
#define IS_AWAITED (!answered[p]) /* only the client knows that, so only it may put again */
#endif
#ifdef BROKEN_REPORTS_NOT_STORED
#define IS_NEWS false
#else
#define IS_NEWS (reported.seen != sent.seen)
#endif
#define OTHERS (reported.live & ~FIRST(p))
#define IS_SUCCESSOR (!(reported.live & FIRST(p)) && !(OTHERS & (OTHERS - 1)))
#ifdef BROKEN_NO_SECOND_PUT
#define HAS_SURVIVOR false
#else
#define HAS_SURVIVOR ((OTHERS & ~minted_later[p]) && !IS_SUCCESSOR)
#endif

inline answer(p) { returned[p] = returned[p] || !answered[p]; answered[p] = true }
inline forget() { a = 0; b = 0; sent.seen = 0; reported.seen = 0; reported.live = 0 }

/* Steps 2 to 5 for the put of program p, which owner `a` has minted or recognised as `sent`. */
proctype attempt(byte p, a, seen, live; bool is_doubted) {
    Copy sent, reported;
    byte b;
    atomic {
        sent.seen = seen; sent.live = live; seen = 0; live = 0;
        another(b, a); merge(at[b], sent); merge(reported, at[b]);
        is_doubted = is_doubted || doubter == b;
        if
        :: IS_ENOUGH
        :: else -> merge(at[3 - a - b], sent); merge(reported, at[3 - a - b])
        fi;
        a = 0; b = 0; sent.live = 0; is_doubted = false
    }
    if
    :: atomic {
        HAS_SURVIVOR && IS_AWAITED ->
        /* A put must not replace what was written after it returned. */
        assert(!(earlier[1 - p] & FIRST(p)) || !(reported.seen & BOTH(1 - p)));
        answered[p] = true; any(a);
#ifdef BROKEN_SAME_VERSION
        reported.live = FIRST(p); merge(at[a], reported)
#else
        mint(a, SECOND(p), reported)
#endif
    }
        atomic { another(b, a); merge(at[b], reported); returned[p] = true; forget() }
    :: atomic { HAS_SURVIVOR && !IS_AWAITED -> forget() }
    :: atomic { !HAS_SURVIVOR && IS_NEWS -> any(a); merge(at[a], reported) }
        atomic { another(b, a); merge(at[b], reported); answer(p); forget() }
    :: atomic { !HAS_SURVIVOR && !IS_NEWS -> answer(p); forget() }
    fi
}

proctype program(byte p) {
    Copy sent;
    byte a;
    atomic {
        earlier[p] = OLD | (returned[1 - p] -> BOTH(1 - p) : 0);
        any(a); sent.seen = at[a].seen; mint(a, FIRST(p), sent); minter[p] = a;
        run attempt(p, a, sent.seen, sent.live, doubter == a);
        sent.seen = 0; sent.live = 0
    }
    atomic {
        if :: may_resend && p == 0 && !answered[p] -> run attempt(p, a, at[a].seen, at[a].live, false)
           :: else
        fi;
        a = 0
    }
}

proctype editor() {
    Copy sent;
    byte a;
    atomic { any(a); sent.seen = at[a].seen; any(a); mint(a, EDIT, sent); a = 0; sent.seen = 0 }
}

/* A strict read of owners a and b shows nothing that a call which has returned was to replace. */
#define REPLACED ((returned[0] -> earlier[0] : 0) | (returned[1] -> earlier[1] : 0))
#define IS_STALE(a, b) (doubter != a && doubter != b && (LIVE(at[a], at[b]) & REPLACED))
/* Two copies never cancel each other out. */
#define IS_EMPTY(a, b) ((at[a].seen | at[b].seen) && !LIVE(at[a], at[b]))
#define IS_WRONG(a, b) (IS_STALE(a, b) || IS_EMPTY(a, b))

init {
    byte a, b, repairs;
    atomic {
        at[1].seen = OLD; at[1].live = OLD;
        if
        :: merge(at[0], at[1]); run program(1); repairs = 1
        :: merge(at[0], at[1]); run program(1); may_resend = true
        :: merge(at[0], at[1]); run editor(); repairs = 2
        :: doubter = 0; run program(1)
        fi;
        run program(0)
    }
end:
    do
    :: atomic { IS_WRONG(0, 1) || IS_WRONG(0, 2) || IS_WRONG(1, 2) -> assert(false) }
    :: atomic { repairs > 0 -> repairs--; any(a); another(b, a); merge(at[b], at[a]); a = 0; b = 0 }
    :: atomic {
        doubter != NOBODY ->
        merge(at[doubter], at[(doubter + 1) % 3]); merge(at[doubter], at[(doubter + 2) % 3]);
        doubter = NOBODY
    }
    od
}
