/* A duplicate that all owners have hidden stays hidden, and no merge hides a live put (one-event).
 *
 * One key has three copies. Each is two sets of versions, as in overwrite.pml, and the sets of the
 * puts that are marked as replaced and as shown. P and Q are puts that can each have two versions.
 * A put's versions are hidden if it is replaced and not shown.
 *
 * The protocol:
 *  1. A merge calls a put replaced if one of its versions goes while the other stays.
 *  2. The merge then shows the hidden puts, unless one of its sides is safe.
 *  3. A side is safe if its visible puts stay visible, or are replaced by versions that are not
 *     hidden. That is certain if the side has seen all hidden versions.
 *
 * One of two histories begins, and then copies are merged in any order:
 *  - P and Q have replaced each other, at different owners, beside the sibling X. Only data that a
 *    release before 0.12 has stored can be like that.
 *  - P was minted twice. X and Y have replaced its first version, and all copies hide the second.
 *    The writers of X and Y each replace their own value, at any owner.
 *
 * Left out: the order of a node's own dots, which makes further sides safe.
 */

#define P  3    /* the versions 1 and 2 */
#define Q  12   /* the versions 4 and 8 */
#define X  16
#define Y  32
#define X2 64
#define Y2 128

typedef Copy { byte seen; byte live; byte replaced; byte shown }; /* markers have all of a put's bits */
Copy at[3];
hidden Copy both;
bool is_circle;

#define PUTS_OF(versions) ((((versions) & P) -> P : 0) | (((versions) & Q) -> Q : 0) | ((versions) & ~(P | Q)))
#define HIDDEN(a)  (a.live & a.replaced & ~a.shown)
#define VISIBLE(a) PUTS_OF(a.live & ~HIDDEN(a))
#define LOST(a)    (VISIBLE(a) & ~VISIBLE(both))
#if defined(BROKEN_NEVER_SHOWN)
#define IS_SAFE(a) true
#elif defined(BROKEN_ANY_LOSS_IS_DOUBTFUL)
#define IS_SAFE(a) (!LOST(a))
#else
#define IS_SAFE(a) (!(LOST(a) & ~((HIDDEN(both) & ~a.seen) -> 0 : PUTS_OF(a.live & ~both.live))))
#endif

inline merge(into, from) {
    both.live = (into.live & from.live) | (into.live & ~from.seen) | (from.live & ~into.seen);
    both.replaced = (into.replaced | from.replaced |
        (PUTS_OF((into.live | from.live) & ~both.live) & PUTS_OF(both.live) & (P | Q)));
    both.shown = into.shown | from.shown;
    if
    :: IS_SAFE(into) || IS_SAFE(from)
    :: else -> both.shown = both.shown | PUTS_OF(HIDDEN(both))
    fi;
    into.seen = into.seen | from.seen; into.live = both.live;
    into.replaced = both.replaced; into.shown = both.shown
}
inline any(owner) { if :: owner = 0 :: owner = 1 :: owner = 2 fi }
inline another(owner, than) { if :: owner = (than + 1) % 3 :: owner = (than + 2) % 3 fi }
inline set(copy, its_seen, its_live) { copy.seen = its_seen; copy.live = its_live }

proctype writer(byte old, new) {
    Copy sent;
    byte a;
    atomic { any(a); set(sent, 1 | old | new, new); merge(at[a], sent); a = 0; set(sent, 0, 0) }
}

#define IS_WRONG(a) (is_circle -> !(VISIBLE(a) & (P | Q)) : VISIBLE(a) & P)

init {
    byte a, b;
    atomic {
        if
        :: is_circle = true;
            set(at[0], 1 | 4, 4); set(at[1], 8 | 2 | X, 2 | X); set(at[2], 1 | 8 | X, 1 | 8 | X)
        :: set(at[0], P | X | Y, 2 | X | Y); at[0].replaced = P;
            merge(at[1], at[0]); merge(at[2], at[0]);
            run writer(X, X2); run writer(Y, Y2)
        fi
    }
end:
    do
    :: atomic { IS_WRONG(at[0]) || IS_WRONG(at[1]) || IS_WRONG(at[2]) -> assert(false) }
    :: atomic { true -> any(a); another(b, a); merge(at[b], at[a]); a = 0; b = 0 }
    od
}
