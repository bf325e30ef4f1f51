/* Bookmarks, with several old disks (rule current-disks).
 *
 * Three nodes own a partition with two keys. One is deleted, and its tombstone removed. The other
 * is written at any time, to two owners only. Each node may once start from an earlier copy of its
 * disk, or with an empty one. An old copy may hold the deleted value, so the node should set its
 * data aside. But it must not set aside the last copy of the write.
 *
 * A bookmark is the number of the last round of confirmations for which a disk was fsynced. All
 * nodes answer each round, so one number stands for the required bookmarks of all three.
 *
 * Left out: votes on exact keys, stand-ins, damaged logs, a node that serves before it has heard
 * the others, and the seconds until an owner is told that it has missed a write.
 */
#define NONE 0
#define VALUE 1
#define TOMBSTONE 2
#define ROUNDS 2
#define COPY (n + 3)
#define EMPTY 6

typedef Disk {
  byte deleted;    /* the state of the deleted key; a merge keeps the greater */
  bool has_write;
  byte reached;    /* this disk's own bookmark */
  byte required;   /* the bookmark that it knows all nodes to have reached */
  bool is_filled;  /* the partition was once complete here */
  bool was_behind  /* it took on `required` while it may have missed writes, and still may */
}

Disk disk[7];         /* the nodes' own, a copy of each, and an empty one */
bool has_copy[3], has_failed[3];
bool is_checking[3];  /* the node has started, and serves nothing yet */
bool is_doubted[3];   /* it must rebuild */
bool is_behind[3];    /* it may have missed writes */
byte round;
bool is_written, is_removed;

#define LEFT(n) ((n + 1) % 3)
#define RIGHT(n) ((n + 2) % 3)
#define MAX(a, b) (a > b -> a : b)
#define ALL(x) (x(0) && x(1) && x(2))
#define SERVES(n) (!is_checking[n])
#define CONFIRMS(n) (SERVES(n) && !is_doubted[n] && disk[n].deleted == TOMBSTONE)
#define HAS_SAVED(n) (disk[n].required == round)
/* Node m knows a bookmark that n's disk has not reached, and its own copy is from after that. */
#define EXPOSES(m, n) (disk[m].required > disk[n].reached)
#ifdef BROKEN_EMPTY_DISK_VOUCHES
#define VOUCHES(m, n) (EXPOSES(m, n) || disk[m].reached > ROUNDS)
#else
#define VOUCHES(m, n) (EXPOSES(m, n) && disk[m].is_filled)
#endif
#ifdef BROKEN_OWNER_THAT_IS_BEHIND_SUFFICES
#define SUFFICES(m, n) VOUCHES(m, n)
#else
#define SUFFICES(m, n) (VOUCHES(m, n) && !disk[m].was_behind)
#endif
#define BOTH_VOUCH(n) (VOUCHES(LEFT(n), n) && VOUCHES(RIGHT(n), n))
#define IS_REPLACEABLE(n) (SUFFICES(LEFT(n), n) || SUFFICES(RIGHT(n), n) || BOTH_VOUCH(n))
/* The owners whose disks have never failed are enough to expose an old one. */
#define WITNESS(n) (!has_failed[n] && (!disk[n].was_behind || !has_failed[LEFT(n)]))
#define HAS_WITNESS (WITNESS(0) || WITNESS(1) || WITNESS(2))

inline copy(to, from) {
  disk[to].deleted = disk[from].deleted; disk[to].has_write = disk[from].has_write;
  disk[to].reached = disk[from].reached; disk[to].required = disk[from].required;
  disk[to].is_filled = disk[from].is_filled; disk[to].was_behind = disk[from].was_behind
}

inline pull(m) {
  disk[n].deleted = MAX(disk[n].deleted, disk[m].deleted);
  disk[n].has_write = disk[n].has_write || disk[m].has_write
}

inline restart() {
  has_failed[n] = true; is_checking[n] = true; is_doubted[n] = true; is_behind[n] = true;
  has_copy[n] = false; copy(COPY, EMPTY)
}

init {
  byte n;
  atomic {
    for (n : 0 .. 2) { disk[n].deleted = VALUE; disk[n].is_filled = true }
    for (n : 0 .. 2) { run node(n) }
  }
  atomic { ALL(SERVES) -> for (n : 0 .. 2) { disk[n].deleted = TOMBSTONE } }

  /* A round: all answer with their bookmarks. All save them. Only then does the tombstone go. */
end:
  do
  :: atomic { ALL(CONFIRMS) && round < ROUNDS ->
       round++; for (n : 0 .. 2) { disk[n].reached = round } }
  :: atomic { ALL(CONFIRMS) && round > 0 && !is_removed ->
#ifndef BROKEN_REMOVED_BEFORE_SAVED
       if :: ALL(HAS_SAVED) :: else -> goto end fi;
#endif
       is_removed = true; for (n : 0 .. 2) { disk[n].deleted = NONE } }
  od
}

proctype node(byte n) {
end:
  do
  /* Owners 0 and 1 acknowledge the write, and owner 2 learns that it has missed one. */
  :: d_step { n == 2 && !is_written && SERVES(LEFT(n)) && SERVES(RIGHT(n)) ->
       is_written = true; is_behind[n] = true;
       disk[LEFT(n)].has_write = true; disk[RIGHT(n)].has_write = true }

  :: d_step { SERVES(n) && !is_doubted[n] && disk[n].reached == round && !HAS_SAVED(n) ->
       disk[n].required = round; disk[n].was_behind = is_behind[n] }

  /* Only a comparison with both others catches the node up. */
  :: d_step { ALL(SERVES) && is_behind[n] ->
       pull(LEFT(n)); pull(RIGHT(n));
       is_behind[n] = false; is_doubted[n] = false;
       disk[n].was_behind = false; disk[n].is_filled = true;
       /* Now that it is as new as the others, it takes on their bookmarks. */
       disk[n].required = MAX(disk[n].required, disk[LEFT(n)].required);
       disk[n].required = MAX(disk[n].required, disk[RIGHT(n)].required) }

  :: d_step { !has_copy[n] && !has_failed[n] -> has_copy[n] = true; copy(COPY, n) }
  :: d_step { has_copy[n] -> copy(n, COPY); restart() }
  /* An empty disk replaces the earlier one, so no bookmark makes it old. */
  :: d_step { !has_failed[n] -> copy(n, EMPTY); disk[n].reached = ROUNDS + 1; restart() }

  /* The check: one owner that has missed nothing replaces this copy, and so do both together. */
  :: d_step { is_checking[n] ->
       if
#ifdef BROKEN_ANY_BOOKMARK_SUFFICES
       :: round > disk[n].reached ->
#else
       :: IS_REPLACEABLE(n) ->
#endif
          assert(!disk[n].has_write || disk[LEFT(n)].has_write || disk[RIGHT(n)].has_write);
#ifndef BROKEN_REBUILD_ONLY
          disk[n].deleted = NONE;
#endif
          disk[n].has_write = false; disk[n].is_filled = false
       :: else
       fi;
       assert(!(is_removed && disk[n].deleted == VALUE && HAS_WITNESS));
       disk[n].reached = MAX(disk[n].reached, round);
       is_checking[n] = false }
  od
}
