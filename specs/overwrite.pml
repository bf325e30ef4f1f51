/* A put without a context replaces all that was acknowledged before it began, and nothing later.
 * In a healthy cluster, such puts that race leave one value.
 *
 * One key has three owners and a stand-in; W = 2 and R = 2. A copy of the key is two sets of
 * versions: those that it has seen, and those of them that are live. A delete, or a value that has
 * expired, is a version like any other.
 *
 * The protocol:
 *  1. The put reads what two owners have seen. An owner that doubts its copy does not count. Each
 *     answer has a ticket: an issuer, which is one run of that node, and a number that only grows.
 *  2. The put's context is the union of the answers. It takes the ticket of one that has seen all,
 *     or of the first owner's second answer, which it asks for if the first lacks something.
 *  3. Any node mints the put. Its rivals are the live versions there that it has not seen, and
 *     whose tickets have the same issuer. It replaces its context and the rivals. If no other
 *     version is left, it also replaces all that the minter has seen.
 *  4. If a rival has a higher ticket, and the put's context is replaced already, the put is
 *     overtaken. The minter's copy then takes its place.
 *  5. The put returns once two owners have the result.
 *
 * The history: two owners have acknowledged OLD. In a healthy cluster, three programs overwrite the
 * key, together or in turn, and owner 0 mints. Otherwise two do, and one thing disturbs them:
 *  - an attempt of the first arrives at any later time, at a node that remembers no put;
 *  - a third program passes the context of a read;
 *  - an owner restarts, with or without its disk, and such an attempt follows two puts in turn;
 *  - the stand-in mints the first put, and hands it over later.
 *
 * Left out: changes of owners, the removal of tombstones (tombstones.pml), and the markers that hide
 * the late attempt's duplicate (hidden_duplicates.pml).
 */

#define OLD       1
#define EDIT      2  /* the version of the program that passes a context */
#define DUPLICATE 4  /* the late attempt's */
#define PUT(p)    (8 << (p))
#define ALL_OF(p) (PUT(p) | ((p) == 0 -> DUPLICATE : 0))
#define STAND_IN  3
#define NOBODY    9

mtype = { HEALTHY, RESEND, EDITOR, RESTART, FALLBACK };
mtype story;

typedef Copy { byte seen; byte live };
Copy at[4];
byte run_of[3], issued[3]; /* each owner's issuer, and its last number */
byte doubter = NOBODY;     /* the owner that has lost its disk, until it has copied the others */

byte context[3], issuer[3] = NOBODY, number[3]; /* of each program's put */
byte has_read[3];      /* the union of its answers */
byte earlier[3];       /* the versions of the calls that had returned when it began */
byte returned = OLD;   /* the versions of the calls that have returned */
hidden byte unseen, rivals, higher, q;

/* A version stays live if both copies hold it, or if one does and the other has not seen it. */
#define LIVE(a, b) ((a.live & b.live) | (a.live & ~b.seen) | (b.live & ~a.seen))
#define IS_REPLACED(versions, a) (!((versions) & (a.live | ~a.seen)))
#define IS_SINGLE(versions) (!((versions) & ((versions) - 1)))

inline merge(into, from) { into.live = LIVE(into, from); into.seen = into.seen | from.seen }
inline any(owner) { if :: owner = 0 :: owner = 1 :: owner = 2 fi }
inline another(owner, than) { if :: owner = (than + 1) % 3 :: owner = (than + 2) % 3 fi }
inline first(owner) { if :: story == HEALTHY -> owner = 0 :: else -> any(owner) fi }

#ifdef BROKEN_DOUBTER_COUNTS
#define COUNTS(owner) true
#else
#define COUNTS(owner) (doubter != owner)
#endif
#ifdef BROKEN_ANY_ANSWER_WILL_DO
#define HAS_SEEN_ALL(answer) true
#else
#define HAS_SEEN_ALL(answer) (answer.seen == has_read[p])
#endif
#ifdef BROKEN_ANY_ISSUER
#define IS_RIVAL(p, q) (issuer[p] != NOBODY && issuer[q] != NOBODY)
#else
#define IS_RIVAL(p, q) (issuer[p] != NOBODY && issuer[p] == issuer[q])
#endif

typedef Answer { byte node; byte seen; byte by; byte count };

inline ask(answer) {
    issued[answer.node]++;
    answer.seen = at[answer.node].seen; answer.by = run_of[answer.node];
    answer.count = issued[answer.node];
    has_read[p] = has_read[p] | answer.seen
}
inline take(answer) { context[p] = answer.seen; issuer[p] = answer.by; number[p] = answer.count }
inline forget(answer) { answer.node = 0; answer.seen = 0; answer.by = 0; answer.count = 0 }

/* Steps 3 and 4 for program p's put at `node`. `sent` becomes what the other owners get. */
inline mint(p, version, node, sent) {
    d_step {
        unseen = at[node].live & ~context[p]; rivals = 0; higher = 0;
        for (q : 0 .. 2) {
            rivals = rivals | (IS_RIVAL(p, q) -> unseen & ALL_OF(q) : 0);
            higher = higher | (IS_RIVAL(p, q) && number[q] > number[p] -> unseen & ALL_OF(q) : 0);
            /* Otherwise it and a duplicate of that rival would replace each other. */
            assert(!(IS_RIVAL(p, q) && number[q] > number[p] && (context[p] & ALL_OF(q))))
        }
#if defined(BROKEN_NO_RIVALS)
        rivals = 0; higher = 0;
#elif defined(BROKEN_LAST_ARRIVAL_WINS)
        higher = 0;
#endif
        if
        :: (at[node].live & ALL_OF(p)) -> merge(sent, at[node]) /* a retry */
        :: !(at[node].live & ALL_OF(p)) && higher && IS_REPLACED(context[p], at[node]) ->
            assert(!(higher & earlier[p]));
#ifndef BROKEN_OVERTAKER_NOT_STORED
            merge(sent, at[node])
#endif
        :: else ->
            sent.seen = context[p] | (higher -> 0 : rivals) | version; sent.live = version;
#ifndef BROKEN_ONLY_THE_RIVALS
            sent.seen = sent.seen | (rivals && !higher && rivals == unseen -> at[node].seen : 0);
#endif
            /* It replaces no live edit that it has not read, and nothing that began later. */
            assert(!(sent.seen & EDIT & ~has_read[p] & (at[node].live | ~at[node].seen)));
            for (q : 0 .. 2) { assert(!(earlier[q] & PUT(p)) || !(sent.seen & PUT(q))) }
            merge(at[node], sent)
        fi
    }
}

proctype late_attempt() {
    Copy sent;
    byte a, b;
    atomic { any(a); mint(0, DUPLICATE, a, sent) }
    atomic { another(b, a); merge(at[b], sent); a = 0; b = 0; sent.seen = 0; sent.live = 0 }
}

proctype program(byte p) {
    Answer one, other;
    Copy sent;
    byte a, b;
    atomic { earlier[p] = returned; first(one.node); COUNTS(one.node) -> ask(one) }
    atomic { another(other.node, one.node); COUNTS(other.node) -> ask(other) }
    atomic {
#if defined(BROKEN_OLD_TICKET_WITH_UNION)
        one.seen = has_read[p];
#elif !defined(BROKEN_NOT_ASKED_AGAIN)
        if
        :: !HAS_SEEN_ALL(one) && COUNTS(one.node) -> ask(one); one.seen = has_read[p]
        :: !HAS_SEEN_ALL(one) && story != HEALTHY /* it does not answer */
        :: HAS_SEEN_ALL(one)
        fi;
#endif
        if
        :: HAS_SEEN_ALL(one) -> take(one)
        :: HAS_SEEN_ALL(other) && !(story == HEALTHY && HAS_SEEN_ALL(one)) -> take(other)
        :: else -> context[p] = has_read[p]
        fi;
        forget(one); forget(other);
        if :: story == RESEND && p == 0 -> run late_attempt() :: else fi
    }
    atomic {
        if :: story == FALLBACK && p == 0 -> a = STAND_IN :: else -> first(a) fi;
        mint(p, PUT(p), a, sent)
    }
    atomic {
        if :: a == STAND_IN -> any(a); merge(at[a], sent) :: else fi;
        another(b, a); merge(at[b], sent);
        returned = returned | PUT(p); a = 0; b = 0; sent.seen = 0; sent.live = 0;
        if :: story == RESTART && (earlier[p] & PUT(0)) -> run late_attempt() :: else fi
    }
}

proctype editor() {
    Copy sent;
    byte a;
    atomic { any(a); sent.seen = at[a].seen | EDIT; sent.live = EDIT; a = 0 }
    atomic {
        any(a); merge(at[a], sent);
        a = 0; sent.seen = 0; sent.live = 0
    }
}

proctype restart() {
    atomic {
#ifndef BROKEN_ISSUER_OUTLASTS_THE_RUN
        run_of[0] = 3;
#endif
        issued[0] = 0;
        if
        :: true
        /* A write that is under way must not lose one of its two copies. */
        :: !(at[0].seen & ~returned) ->
            at[0].seen = 0; at[0].live = 0; doubter = 0
        fi
    }
    atomic {
        if :: doubter == 0 -> merge(at[0], at[1]); merge(at[0], at[2]); doubter = NOBODY :: else fi
    }
}

/* A strict read of owners a and b shows nothing that a call which has returned was to replace. */
#define OF(p) ((returned & PUT(p)) -> earlier[p] : 0)
#define IS_STALE(a, b) (doubter != a && doubter != b && (LIVE(at[a], at[b]) & (OF(0) | OF(1) | OF(2))))
/* Two copies never cancel each other out. */
#define IS_EMPTY(a, b) ((at[a].seen | at[b].seen) && !LIVE(at[a], at[b]))
#define HAS_SIBLINGS(a, b) (story == HEALTHY && !IS_SINGLE(LIVE(at[a], at[b])))
#define IS_WRONG(a, b) (IS_STALE(a, b) || IS_EMPTY(a, b) || HAS_SIBLINGS(a, b))

init {
    byte a, repairs;
    atomic {
        run_of[1] = 1; run_of[2] = 2;
        at[1].seen = OLD; at[1].live = OLD; merge(at[0], at[1]);
        if
        :: story = HEALTHY; run program(2)
        :: story = RESEND
        :: story = EDITOR; run editor()
        :: story = RESTART; run restart()
        :: story = FALLBACK; repairs = 1
        fi;
        run program(0); run program(1)
    }
end:
    do
    :: atomic { IS_WRONG(0, 1) || IS_WRONG(0, 2) || IS_WRONG(1, 2) -> assert(false) }
    :: atomic { repairs > 0 && at[STAND_IN].seen -> repairs--; any(a); merge(at[a], at[STAND_IN]); a = 0 }
    od
}
