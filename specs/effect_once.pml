/* No attempt of a put without a context replaces a write that had its context (effect-once). And
 * once the owners have exchanged their copies, the put's value is not shown beside that write.
 *
 * One key has three owners, and W = 2. A copy of the key is two sets of versions, as in
 * overwrite.pml, and the put's markers. An owner also remembers if it has ever held the put.
 *
 * The protocol:
 *  1. A read adds the put's marker to its context, unless two owners have sent equal copies.
 *  2. An owner mints nothing for a put that it has held, or whose marker it has.
 *  3. A first attempt replaces all that its owner holds. So does a resend, unless the owner holds a
 *     version with a context. Then it replaces nothing. A resend is marked.
 *  4. A merge calls the put replaced if one of its versions goes while another stays, if a copy has
 *     the marker but no version, or if a version reaches an owner that has lost an earlier one.
 *  5. The coordinator orders a second put for what two owners report, unless the put is replaced.
 *  6. The second put has the id of the first, and leaves its versions. So it is hidden with them.
 *
 * The history: the key has OLD, which had a context; owner 0 may have missed it. Any owner gets the
 * first attempt, and any the resend, in either order. Meanwhile a program reads one or two owners,
 * at different moments, and writes NEW with that context at any owner. A repair may merge one
 * owner's copy into another's. In the end, all exchange their copies.
 *
 * Left out: other writes without a context, and thus circles (hidden_duplicates.pml); stand-ins;
 * changes of owners; lost disks; the limit on markers.
 */

#define FIRST  1
#define RESENT 2
#define SECOND 4
#define PUT    7
#define OLD    8
#define NEW    16
#define ANOTHER 32 /* a second put with an id of its own, as before release 0.11 */

typedef Copy { byte seen; byte live; bool marked; bool replaced };
Copy at[3];
bool held[3];      /* the owner has held a version of the put */

#define LIVE(a, b) ((a.live & b.live) | (a.live & ~b.seen) | (b.live & ~a.seen))
#define OVERWRITES(a, b) ((b.live & PUT & a.seen & ~a.live))
#define LACKS_VERSION(a) (a.marked && !(a.live & PUT))

inline merge(into, from) {
    into.replaced = into.replaced || from.replaced || ((LIVE(into, from) & PUT) && (
        OVERWRITES(into, from) || OVERWRITES(from, into) || LACKS_VERSION(into) || LACKS_VERSION(from)));
    into.live = LIVE(into, from); into.seen = into.seen | from.seen;
    into.marked = into.marked || from.marked
}
inline store(owner, from) {
#ifndef BROKEN_OWNER_FORGETS
    at[owner].replaced = (at[owner].replaced ||
        (held[owner] && !(at[owner].live & PUT) && (from.live & PUT & ~at[owner].seen)));
#endif
    merge(at[owner], from);
    held[owner] = held[owner] || (at[owner].live & PUT)
}
inline clear(copy) { copy.seen = 0; copy.live = 0; copy.marked = false; copy.replaced = false }
inline any(owner) { if :: owner = 0 :: owner = 1 :: owner = 2 fi }
inline another(owner, than) { if :: owner = (than + 1) % 3 :: owner = (than + 2) % 3 fi }

#ifdef BROKEN_RESEND_REPLACES_ALL
#define SPARES false
#else
#define SPARES (version == RESENT && (at[a].live & (OLD | NEW)))
#endif
#ifdef BROKEN_SECOND_PUT_IGNORES_REPLACED
#define IS_REPLACED false
#else
#define IS_REPLACED (sent.replaced || !(sent.live & PUT))
#endif

proctype attempt(byte version) {
    Copy sent; /* what the minter has replied; then with the report; then the second put */
    byte a, b;
    atomic {
        any(a);
        if
        :: held[a] || at[a].marked -> merge(sent, at[a]); sent.marked = true
        :: else ->
            sent.seen = version | (SPARES -> 0 : at[a].seen); sent.live = version;
            sent.marked = version == RESENT;
            store(a, sent); merge(sent, at[a])
        fi
    }
#ifdef BROKEN_ONE_REPORT
    if :: skip :: atomic {
#else
    if :: atomic {
#endif
        another(b, a); store(b, sent); merge(sent, at[b]); a = 0; b = 0
    } fi;
    atomic {
        if
        :: (sent.live & ~PUT) && !IS_REPLACED ->
#ifdef BROKEN_SECOND_PUT_IS_NEW
            sent.seen = sent.seen | SECOND | ANOTHER; sent.live = ANOTHER;
#else
            sent.seen = (sent.seen & ~(sent.live & PUT)) | SECOND; sent.live = SECOND;
#endif
            sent.marked = true;
            any(a);
            if :: !((at[0].seen | at[1].seen | at[2].seen) & SECOND) -> store(a, sent) :: else fi
        :: else
        fi;
        clear(sent); a = 0
    }
}

proctype reader() {
    Copy read;
    byte a, b;
    bool is_confirmed;
end:
    if
    :: atomic { at[0].live & PUT -> merge(read, at[0]) }
    :: atomic { at[1].live & PUT -> a = 1; merge(read, at[1]) }
    :: atomic { at[2].live & PUT -> a = 2; merge(read, at[2]) }
    fi;
    atomic {
        if
        :: another(b, a);
            is_confirmed = read.seen == at[b].seen && read.live == at[b].live;
            merge(read, at[b])
        :: skip /* R = 1 */
        fi;
#ifndef BROKEN_READ_LEAVES_NO_MARKER
        read.marked = read.marked || !is_confirmed;
#endif
        read.seen = read.seen | NEW; read.live = NEW; is_confirmed = false; a = 0; b = 0
    }
    atomic { any(a); store(a, read); clear(read); a = 0 }
}

#define HAS_LOST(owner) (at[owner].seen & ~at[owner].live & NEW)
#define IS_BACK (at[0].live & NEW && (at[0].live & ANOTHER || (at[0].live & PUT && !at[0].replaced)))

init {
    byte a, b;
    bool has_repaired;
    atomic {
        at[1].seen = OLD; at[1].live = OLD; merge(at[2], at[1]);
        if :: merge(at[0], at[1]) :: skip fi;
        run attempt(FIRST); run reader();
        if :: run attempt(RESENT) :: skip fi
    }
    do
    :: atomic { !has_repaired -> has_repaired = true } /* no repair */
    :: atomic {
        !has_repaired ->
        has_repaired = true; any(a); another(b, a); store(b, at[a]); a = 0; b = 0
    }
    :: atomic {
        timeout -> /* no other step is left */
        any(a); b = (a + 1) % 3; store(a, at[b]); b = (a + 2) % 3; store(a, at[b]);
        store(0, at[a]); store(1, at[0]); store(2, at[1]); store(0, at[2]);
        assert(!HAS_LOST(0) && !IS_BACK);
        break
    }
    od
}
