/* The joint removal of a tombstone (rules joint-removal, backup-grace and empty-when-drained).
 *
 * A key was put and is then deleted. Its tombstone may leave only if nothing can bring the value
 * back afterwards: no hint, repair, client, replaced node or young backup.
 *
 * Nodes 0 to 2 own the key, and node 3 is a stand-in. Node 4 may replace node 2 or 3. The replaced
 * node goes on running and never learns of that; every other node learns it at its own time.
 * Node 3 may also be drained, and used again later, which the leader never learns.
 * Time appears only as a promise: an operation's messages expire within a message lifetime.
 *
 * Assumed: a coordinator that uses a node which knows of the replacement learns of it before the
 * tombstone can leave (IS_EXPOSED). After a long silence it exchanges views before it sends that
 * node a request. Otherwise gossip has half a message lifetime. The code does not ensure this for
 * the first exchanges of a coordinator that has just started with an old view, or was suspended.
 *
 * Left out: crashes and disks (old_disks.pml), transfers, expiry, later puts of the key, W=1, a
 * second replacement, and clients that are suspended between a read and their write.
 */
#define NONE 0
#define VALUE 1
#define TOMBSTONE 2
#define STAND_IN 3
#define NEW 4
#define NOBODY 5

byte held[5];           /* a merge keeps the greater */
byte replaced = NOBODY;
bool knows[5];          /* of the replacement */
byte source = NOBODY;   /* the node from which a backup within the grace period has the value */
bool is_busy, is_early; /* an operation is open; it already was at the first confirmation */
bool is_removed;        /* the owners have been told to remove the tombstone */
bool is_closed;         /* the stand-in takes no copies */
bool seems_empty;       /* it has published that it holds none */
bool is_recalled;       /* node 1 has saved a later record of it */

#define OWNER(slot, aware) ((aware) && slot == replaced -> NEW : slot)
#define OWNS(node, aware) (node < 2 || node == OWNER(2, aware))
/* An epoch names only the owners, so it says nothing of a replaced stand-in. */
#define SAME_EPOCH(node, aware) (replaced != 2 || knows[node] == (aware))
#define IS_EXPOSED(node, by) (node == replaced && knows[by])

inline store(node, state) {
  if
  :: node == NEW && !(knows[0] && knows[1]) /* it takes over only once the other owners know */
  :: else -> held[node] = (state > held[node] -> state : held[node])
  fi;
  assert(!(is_removed && node != replaced && held[node] == VALUE))
}

init {
  atomic { /* the put has reached two nodes */
    held[0] = VALUE;
    if :: held[1] = VALUE :: held[2] = VALUE :: held[STAND_IN] = VALUE fi;
    run cluster(); run operations(); run leader()
  }
  atomic { held[0] = TOMBSTONE; held[1] = TOMBSTONE } /* and so does the delete */
}

proctype cluster() {
  byte node;
end:
  do
  :: atomic { replaced == NOBODY -> select(replaced : 2 .. 3); knows[NEW] = true }
  :: atomic { replaced != NOBODY -> select(node : 0 .. 3);
              knows[node] = (node != replaced); node = 0 }
  :: source = NOBODY /* the grace period ends */

  /* The put, or a transfer, reaches the stand-in. */
  :: atomic { !is_closed && held[0] == VALUE -> held[STAND_IN] = VALUE }

  /* The drained stand-in publishes that it is empty. */
  :: atomic {
#ifndef BROKEN_EMPTY_WITH_A_HINT
       held[STAND_IN] == NONE &&
#endif
       !seems_empty && replaced == NOBODY -> seems_empty = true;
#ifndef BROKEN_EMPTY_NODE_TAKES_COPIES
       is_closed = true;
#endif
#ifndef BROKEN_EMPTY_NODE_KEEPS_ITS_RECORD
       source = (source == STAND_IN -> 0 : source);
#endif
     }

  /* It gets a weight again. */
  :: atomic { is_closed -> is_closed = false;
#ifndef BROKEN_OPENED_WITHOUT_A_WITNESS
       is_recalled = true
#endif
     }
  od
}

/* Everything that carries a copy of the key `from` a node `to` an owner. */
proctype operations() {
  byte from, to, copy;
  bool aware; /* whether the sender knows of the replacement */
end:
  do
  :: atomic { !is_busy ->
       select(from : 0 .. 4); select(to : 0 .. 2);
       if

       /* Anti-entropy, rebuilds and corrections: an owner sends its copy under its own epoch. */
       :: OWNS(from, knows[from]) -> aware = knows[from]; copy = held[from]

       /* Read repair: a coordinator passes on what an owner said, under the epoch of that read. */
       :: if :: aware = (replaced != NOBODY) :: skip fi;
          copy = (OWNS(from, aware) && SAME_EPOCH(from, aware) -> held[from] : NONE);
#ifdef BROKEN_REPAIR_FROM_STAND_IN
          copy = (from == STAND_IN -> held[from] : copy);
#endif
#ifdef BROKEN_REPAIR_REROUTED
          aware = (replaced != NOBODY)
#endif

       /* A hint, which any owner takes. Its sender first exchanges views if it has lost contact. */
       :: from == STAND_IN ->
          aware = knows[to]; copy = held[from];
#ifndef BROKEN_HINT_WITHOUT_CONTACT
          copy = (IS_EXPOSED(from, to) -> NONE : copy);
#endif

       /* A client writes back what one node has said, if that included a write which two nodes
        * have just acknowledged. Whoever reaches a second node learns of a replacement from it. */
       :: aware = (replaced != NOBODY); copy = held[from];
#ifndef BROKEN_ANY_READ_WRITTEN_BACK
          copy = (IS_EXPOSED(from, to) || from == to && from == replaced -> NONE : copy);
#endif

       /* A backup reads a node, which first records that. It also asks another for its view. */
       :: source == NOBODY && held[from] == VALUE && from != to ->
          source = from;
#ifndef BROKEN_BACKUP_OF_REPLACED_NODE
          source = (IS_EXPOSED(from, to) -> NOBODY : source);
#endif

       /* A restore. */
       :: source != NOBODY -> to = OWNER(to, replaced != NOBODY); store(to, VALUE)

       /* A stand-in deletes its copy once an owner has it. */
       :: held[to] >= held[STAND_IN] -> held[STAND_IN] = NONE
       fi;
       from = 0; is_busy = (copy != NONE);
       if :: !is_busy -> to = 0; aware = false :: else fi
     }
  :: atomic { is_busy -> /* the copy arrives, or is lost */
       to = OWNER(to, aware);
       if :: SAME_EPOCH(to, aware) -> store(to, copy) :: skip fi;
       is_busy = false; is_early = false; to = 0; copy = NONE; aware = false
     }
  od
}

inline learn_of_backups() {
#ifndef BROKEN_BACKUP_NOT_RECORDED
  may_be_backed_up = may_be_backed_up || node == source;
#endif
  skip
}

/* Ask all nodes, one after another. Each must have the leader's ring. An owner must hold the
 * tombstone, and any other node nothing. A stand-in that seems empty may be left out, unless
 * another node knows better.
 *
 * A node that is no owner is first asked only whether it holds anything of the key's partition. It
 * may hold other keys of it at any time. If it holds any, it is asked about the key itself. */
inline confirm() {
  if :: skips = seems_empty :: skips = false fi;
  for (node : 0 .. NEW) {
    if
    :: node == (ring -> replaced : NEW)
    :: node == STAND_IN && skips
#ifdef BROKEN_ONLY_OWNERS_ASKED
    :: !OWNS(node, ring)
#endif
    :: else ->
       atomic {
         !(node == 1 && skips && is_recalled) &&
         knows[node] == ring && (!OWNS(node, ring) || held[node] == TOMBSTONE);
         if
         :: OWNS(node, ring) -> learn_of_backups()
         :: !OWNS(node, ring) && held[node] == NONE ->
#ifndef BROKEN_NO_RECORD_WITHOUT_KEYS
            learn_of_backups();
#endif
         :: !OWNS(node, ring) ->
            learn_of_backups();
#ifndef BROKEN_HOLDER_GETS_NO_KEYS
            is_holder = true
#endif
         fi
       }
       atomic {
         if
         :: is_holder && knows[node] == ring && held[node] == NONE ->
            learn_of_backups(); is_holder = false
         :: !is_holder
         fi
       }
    fi
  }
}

/* The first owner leads the removal. */
proctype leader() {
  byte node;
  bool ring, skips, is_holder, may_be_backed_up;
  atomic {
    ring = knows[0];
#ifndef BROKEN_RECORD_LEAVES_WITH_ITS_NODE
    may_be_backed_up = ring /* the replaced node's record is gone, so a backup may have any key */
#endif
  }
  confirm();
#ifndef BROKEN_NO_PAUSE
  is_early = is_busy;
  !is_early; /* a message lifetime passes */
#endif
  confirm();
  atomic { knows[0] == ring && (!may_be_backed_up || source == NOBODY) -> is_removed = true }
  for (node : 0 .. 2) { held[OWNER(node, ring)] = NONE }
}
