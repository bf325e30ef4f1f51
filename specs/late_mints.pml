/* A put or delete without a context is never minted after its call has returned (no-late-mints).
 * So it cannot replace a write that began later. A call that says "not applied" was never minted.
 *
 * One key has three owners, and W = 2. A copy of the key is two sets of versions, as in
 * overwrite.pml. An owner that has not seen the put mints a version that replaces all that it holds.
 *
 * The protocol:
 *  1. Each attempt carries the end of its window, as an absolute time. The client may make another
 *     attempt at any time, because the last has lapsed or to abandon it.
 *  2. The coordinator gives each mint an expiry, no later than that end or the attempt's deadline.
 *     It may abandon a mint for another at any time.
 *  3. A node refuses an expired mint.
 *  4. The coordinator holds a success until each of its mints is answered or has expired. It says
 *     "not applied" only if all were refused. It may say "unknown" at any time, and does not hold
 *     that. A lapsed attempt ends with one of these two.
 *  5. The client holds its answer until the window is over of each attempt that has no reply, or
 *     the reply "unknown".
 *
 * Time is only an order: a window or a mint ends at any moment, which covers windows of all lengths.
 * A request waits for as long as its process takes no step, and a reply until its receiver looks.
 *
 * The history: the call makes up to two attempts, with up to two mints each. Once it has returned,
 * two owners acknowledge LATER, a put that replaces nothing. Owners exchange copies at any time.
 *
 * Left out: clocks that stand still or drift, stand-ins, and second puts.
 */

#define ATTEMPTS 2
#define MINTS    2              /* of each attempt */
#define PUT(owner) (1 << owner) /* the version that an owner mints for the put */
#define ANY_PUT  7
#define LATER    8

mtype = { OPEN, DONE, NOT_APPLIED, UNKNOWN }; /* the reply to a request; 0 until that is sent */

typedef Copy { byte seen; byte live };
typedef Attempt { mtype reply; bool is_over; mtype mint[MINTS]; bool is_expired[MINTS] };
Copy at[3];
Attempt attempt[ATTEMPTS];
bool returned;

#define LIVE(a, b) ((a.live & b.live) | (a.live & ~b.seen) | (b.live & ~a.seen))

inline merge(into, from) { into.live = LIVE(into, from); into.seen = into.seen | from.seen }
inline any(owner) { if :: owner = 0 :: owner = 1 :: owner = 2 fi }
inline another(owner, than) { if :: owner = (than + 1) % 3 :: owner = (than + 2) % 3 fi }

#define HAS_PUT(owner) ((at[owner].seen & ANY_PUT) != 0)
#define IT attempt[a]
#define SOME_MINT(reply) (IT.mint[0] == reply || IT.mint[1] == reply)

#ifdef BROKEN_MINT_OUTLASTS_WINDOW
#define IS_EXPIRED(m) IT.is_expired[m]
#else
#define IS_EXPIRED(m) (IT.is_expired[m] || IT.is_over)
#endif
#define MAY_BE_MINTED(m) (IT.mint[m] == OPEN && !IS_EXPIRED(m))
#ifdef BROKEN_COORDINATOR_DOES_NOT_HOLD
#define HOLDS_SUCCESS false
#else
#define HOLDS_SUCCESS (MAY_BE_MINTED(0) || MAY_BE_MINTED(1))
#endif
#ifdef BROKEN_LAPSED_IS_NOT_APPLIED
#define IS_NOT_APPLIED IT.is_over
#else
#define IS_NOT_APPLIED (!SOME_MINT(OPEN) && !SOME_MINT(DONE))
#endif
#if defined(BROKEN_CLIENT_DOES_NOT_HOLD)
#define HOLDS_FOR(a) (attempt[a].reply == UNKNOWN && !attempt[a].is_over)
#elif defined(BROKEN_UNKNOWN_CLOSES_WINDOW)
#define HOLDS_FOR(a) (attempt[a].reply == OPEN && !attempt[a].is_over)
#else
#define HOLDS_FOR(a) ((attempt[a].reply == OPEN || attempt[a].reply == UNKNOWN) && !attempt[a].is_over)
#endif
#define HOLDS_ANSWER (HOLDS_FOR(0) || HOLDS_FOR(1))
#define SOME_REPLY(its) (attempt[0].reply == its || attempt[1].reply == its)
#define MAY_BE_APPLIED (SOME_REPLY(DONE) || SOME_REPLY(OPEN) || SOME_REPLY(UNKNOWN))

/* Step 3: mint m of attempt a reaches an owner. */
inline arrive(m) {
    if
#ifndef BROKEN_NODE_IGNORES_EXPIRY
    :: IS_EXPIRED(m) -> IT.mint[m] = NOT_APPLIED
    :: else ->
        assert(!returned);
#else
    :: true -> /* without that assertion, to show the loss itself */
#endif
        if
        :: at[0].seen || returned -> any(owner)
        :: else /* the owners are still alike, so the first may stand for all */
        fi;
        if
        :: !HAS_PUT(owner) -> at[owner].seen = at[owner].seen | PUT(owner); at[owner].live = PUT(owner)
        :: else
        fi;
        IT.mint[m] = DONE; owner = 0
    fi;
    IT.is_expired[m] = false
}

#define IS_STORED (SOME_MINT(DONE) && HAS_PUT(0) + HAS_PUT(1) + HAS_PUT(2) >= 2)

/* All that happens to attempt a: steps 2 to 4, and the passing of time. */
proctype serve(byte a) {
    byte owner;
end:
    do
    :: atomic { IT.reply == OPEN && !IT.is_over && !IT.mint[0] -> IT.mint[0] = OPEN }
    :: atomic { IT.reply == OPEN && !IT.is_over && IT.mint[0] && !IT.mint[1] -> IT.mint[1] = OPEN }
    :: atomic { IT.mint[0] == OPEN -> arrive(0) }
    :: atomic { IT.mint[1] == OPEN -> arrive(1) }
    :: atomic { IT.reply == OPEN && IS_STORED && !HOLDS_SUCCESS -> IT.reply = DONE }
    :: atomic { IT.reply == OPEN && IS_NOT_APPLIED -> IT.reply = NOT_APPLIED }
    :: atomic { IT.reply == OPEN -> IT.reply = UNKNOWN }
    :: atomic { MAY_BE_MINTED(0) -> IT.is_expired[0] = true }
    :: atomic { MAY_BE_MINTED(1) -> IT.is_expired[1] = true }
    :: atomic { IT.reply && !IT.is_over -> IT.is_over = true }
    od
}

proctype program() {
    byte a, b;
    do
    :: atomic { a < ATTEMPTS -> IT.reply = OPEN; a++ }
    :: atomic {
        a > 0 && !HOLDS_ANSWER -> /* with success if a reply is DONE, and otherwise with an error */
        assert(MAY_BE_APPLIED || !(HAS_PUT(0) || HAS_PUT(1) || HAS_PUT(2)));
        returned = true; a = 0; break
    }
    od;
    atomic {
        any(a); at[a].seen = at[a].seen | LATER; at[a].live = at[a].live | LATER;
        another(b, a); at[b].seen = at[b].seen | LATER; at[b].live = at[b].live | LATER;
        a = 0; b = 0
    }
}

/* Repairs would carry the loss from one owner to all. */
#define HAS_REPLACED(owner) (at[owner].seen & ~at[owner].live & LATER)

init {
    byte a, b;
    atomic { run program(); run serve(0); run serve(1) }
end:
    do
    :: atomic { HAS_REPLACED(0) || HAS_REPLACED(1) || HAS_REPLACED(2) -> assert(false) }
    :: atomic { true -> any(a); another(b, a); merge(at[b], at[a]); a = 0; b = 0 } /* a copy */
    od
}
