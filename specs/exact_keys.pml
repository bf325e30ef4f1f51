/* The removal of an exact key (rules whole-removal, checked-base, chosen-repair and
 * one-vote-history).
 *
 * Three owners keep one key as a Paxos register. Each write adds 1 to its version; odd versions
 * are values, and even ones tombstones. No majority may ever show less than the last acknowledged
 * version, and none may be acknowledged twice. So no deleted value returns, and no fencing number
 * repeats.
 *
 * A job is a write, the removal of a tombstone, a compaction, healing, or a recovery. One job is
 * slow: any time may pass between two of its messages. Meanwhile there runs either a second slow
 * job, or a series of QUICK_JOBS others, each of which may break off halfway.
 *
 * Left out: longer histories, gets, other keys and pages, prepared ballots, operation ids, expiry,
 * transfers, restarts, a second lost disk, and N other than 3.
 */
#ifndef QUICK_JOBS
#define QUICK_JOBS 2
#endif
#define NEW_IDS 32 /* a ballot begins with the acceptor ids, so these rank above all earlier ones */

typedef Owner {
  byte promised;  /* outlasts the key's register, as a part of the watermark */
  byte accepted;  /* 0 if the owner lacks the key */
  byte version;
  byte watermark; /* the highest version that it knows to be removed */
  byte removed;   /* and the highest ballot that was promised for a removed key */
  byte cutoff;
  byte ids;       /* 0 or NEW_IDS */
  bool is_recovering
}

Owner at[3];
byte counter = 2;
byte acknowledged, used; /* the highest acknowledged version, and a bit for each */
byte unchanged;          /* a bit for each healing owner whose metadata is as when it asked */

#define MAX(a, b) (a > b -> a : b)
#define THIRD (3 - me - other)
/* An owner that lacks the key answers as if it had accepted a tombstone at its cutoff. */
#ifdef BROKEN_CUTOFF_IGNORED
#define BALLOT(n) at[n].accepted
#else
#define BALLOT(n) (at[n].accepted -> at[n].accepted : at[n].cutoff)
#endif
#define VERSION(n) (at[n].accepted -> at[n].version : at[n].watermark)
#define SHOWS(a, b) (BALLOT(a) >= BALLOT(b) && VERSION(a) >= acknowledged)
#define SOUND(a, b) (at[a].is_recovering || at[b].is_recovering || SHOWS(a, b) || SHOWS(b, a))
#define VOTES(n) (!at[n].is_recovering && at[n].ids == (ballot & NEW_IDS))
#define ONLY_IF(condition) if :: condition :: else -> goto done fi
#define MAY_BREAK_OFF if :: skip :: goto done fi
#define CHANGED(n) unchanged = unchanged & ~(1 << n)

active proctype any_majority() {
end: atomic { !(SOUND(0, 1) && SOUND(0, 2) && SOUND(1, 2)) -> assert(false) }
}

inline acknowledge() {
  assert(!(used & (1 << version)));
  used = used | (1 << version); acknowledged = MAX(acknowledged, version)
}

inline new_ballot() { counter++; ballot = at[me].ids + counter }

inline store(n, b) {
  at[n].promised = MAX(at[n].promised, b); at[n].accepted = b; at[n].version = version
}

inline gather_watermark(n) {
  watermark = MAX(watermark, at[n].watermark); removed = MAX(removed, at[n].removed)
}

inline raise_watermark(n) {
  at[n].watermark = MAX(at[n].watermark, watermark); at[n].removed = MAX(at[n].removed, removed);
  at[n].promised = (at[n].accepted -> at[n].promised : MAX(at[n].promised, removed))
}

/* A promise reports the owner's content. `base` and `version` keep the latest. */
inline promise(n) {
  ONLY_IF(VOTES(n) && ballot > at[n].promised);
  at[n].promised = ballot;
  if
  :: BALLOT(n) > base -> base = BALLOT(n); version = VERSION(n)
  :: BALLOT(n) == base -> version = MAX(version, VERSION(n))
  :: else
  fi
}

inline accept(n) { ONLY_IF(VOTES(n) && ballot >= at[n].promised); store(n, ballot) }

/* A full round that adds `step` to the version, at two owners or at all. */
inline round(step) {
  atomic { new_ballot(); promise(me); promise(other) }
  atomic { if :: has_all -> promise(THIRD) :: else fi;
           version = version + step; base = 0; accept(me); MAY_BREAK_OFF }
  atomic { accept(other); if :: step -> acknowledge() :: else fi }
  if :: atomic { has_all -> accept(THIRD) } :: else fi
}

/* Remove the tombstone, if it still has the ballot `listed`. */
inline forget(n) {
  atomic {
    if
    :: !at[n].is_recovering && at[n].accepted == listed && at[n].version % 2 == 0 ->
#ifndef BROKEN_NO_WATERMARK
       at[n].watermark = MAX(at[n].watermark, at[n].version);
#endif
       at[n].removed = at[n].promised; at[n].accepted = 0; at[n].version = 0; CHANGED(n)
    :: else
    fi;
    MAY_BREAK_OFF
  }
}

/* Promise the cutoff for all keys, and compare the accepted ballots. */
inline list(n) {
  ONLY_IF(VOTES(n));
#ifndef BROKEN_CUTOFF_NOT_PROMISED
  at[n].promised = MAX(at[n].promised, cutoff);
#endif
  differs = differs || at[n].accepted != listed; gather_watermark(n)
}

/* If all owners take part, none is outdated any more, and the cutoff is cleared instead. */
inline set_cutoff(n) {
  ONLY_IF(VOTES(n));
  at[n].cutoff = (at[n].cutoff > cutoff -> at[n].cutoff : (has_all -> 0 : cutoff));
  raise_watermark(n); CHANGED(n)
}

/* Send a recovering owner the state, and refuse votes under its old id from now on. */
inline hand_over(n) {
#ifndef BROKEN_OLD_VOTES_COUNT
  at[n].ids = NEW_IDS;
#endif
  CHANGED(n); cutoff = MAX(cutoff, at[n].cutoff); gather_watermark(n);
  if
#ifdef BROKEN_RECOVERY_KEEPS_REMOVED_KEY
  :: at[n].accepted > listed -> version = at[n].version; listed = at[n].accepted
#else
  :: BALLOT(n) > base -> base = BALLOT(n); version = at[n].version; listed = at[n].accepted
#endif
  :: else
  fi
}

/* The owner `me` does one job, and asks `other` first. */
inline job() {
  if

  /* A write. */
  :: if :: has_all = true :: skip fi; round(1)

  /* A write under a conditional ballot. The proposer builds on its own copy, and votes last. */
  :: atomic { new_ballot(); promise(me); version++; listed = at[me].accepted }
     atomic {
       ONLY_IF(VOTES(other) && ballot > at[other].promised);
#ifndef BROKEN_BASE_NOT_CHECKED
       ONLY_IF(BALLOT(other) <= base);
#endif
       ONLY_IF(at[other].accepted || listed || version > at[other].watermark);
#ifndef BROKEN_BASE_MAY_BE_REMOVED
       ONLY_IF(at[other].accepted || !listed || listed >= at[other].removed);
#endif
       store(other, ballot); base = 0; listed = 0; MAY_BREAK_OFF }
     atomic { accept(me); acknowledge() }

  /* The usual removal: all owners have accepted the tombstone under one ballot. */
  :: atomic { listed = at[me].accepted;
              ONLY_IF(listed && at[me].version % 2 == 0 && at[other].accepted == listed) }
#ifndef BROKEN_MAJORITY_REMOVES
     ONLY_IF(at[THIRD].accepted == listed);
#endif
     forget(me); forget(other); forget(THIRD)

  /* A compaction, by two owners or by all. */
  :: atomic { new_ballot(); cutoff = ballot; listed = at[me].accepted; list(me);
              if :: has_all = true :: skip fi }
     atomic { list(other) }
     if :: atomic { has_all -> list(THIRD) } :: else fi;
#ifndef BROKEN_CUTOFF_WITHOUT_REPAIR
     if :: differs -> round(0) :: else fi;
#endif
     atomic { set_cutoff(me); MAY_BREAK_OFF }
     atomic { set_cutoff(other); if :: has_all -> set_cutoff(THIRD) :: else fi;
              ONLY_IF(!differs && listed) }
     forget(me); forget(other)

  /* Healing: an owner stores, under its old ballot, what both others have accepted. */
  :: atomic { ballot = at[me].ids; unchanged = unchanged | (1 << me);
              listed = at[other].accepted; version = at[other].version;
              ONLY_IF(VOTES(other) && BALLOT(me) < listed) }
     ONLY_IF(VOTES(THIRD) && at[THIRD].accepted == listed);
     atomic {
#ifndef BROKEN_HEALING_AFTER_REMOVAL
       ONLY_IF(unchanged & (1 << me));
#endif
       ONLY_IF(VOTES(me) && BALLOT(me) < listed); store(me, listed); CHANGED(me) }

  /* An owner loses its disk, takes a new acceptor id, and copies from both others. */
  :: atomic { ONLY_IF(at[0].ids + at[1].ids + at[2].ids == 0);
              at[me].is_recovering = true; at[me].ids = NEW_IDS; at[me].promised = 0; store(me, 0);
              at[me].watermark = 0; at[me].removed = 0; at[me].cutoff = 0;
              CHANGED(me); hand_over(other) }
     atomic { hand_over(THIRD) }
     atomic { store(me, listed); at[me].cutoff = cutoff; raise_watermark(me);
              at[me].is_recovering = false }
  fi;
done:
  atomic { ballot = 0; base = 0; version = 0; listed = 0; cutoff = 0; watermark = 0; removed = 0;
           has_all = false; differs = false; me = 0; other = 0 }
}

#define LOCALS byte ballot, base, version, listed, cutoff, watermark, removed; bool has_all, differs
#define CHOOSE_OWNERS select(me : 0 .. 2); if :: other = (me + 1) % 3 :: other = (me + 2) % 3 fi

proctype slow(byte me, other) { LOCALS; job() }

proctype quick() {
  byte me, other, jobs; LOCALS;
end: do :: atomic { jobs < QUICK_JOBS -> jobs++; CHOOSE_OWNERS; job() } od
}

/* A value is acknowledged, and perhaps its delete. The third owner may have missed the last. */
init {
  byte me, other, version = 1;
  atomic {
    if :: me = 1; other = 2 :: me = 0; other = 2 :: me = 0; other = 1 fi;
    store(me, 1); store(other, 1);
    if :: skip :: store(THIRD, 1); acknowledge(); version = 2; store(me, 2); store(other, 2) fi;
    if :: skip :: store(THIRD, version) fi;
    acknowledge();
    run slow(0, 1);
    if :: run quick() :: CHOOSE_OWNERS; run slow(me, other) fi;
    me = 0; other = 0
  }
}
