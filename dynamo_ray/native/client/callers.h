/* The threads that wait for replies on one borrowed connection.
 *
 * One of them, the leader, waits for the socket, and hands the others their replies. They sleep
 * until their reply has come, or until nobody leads. The state changes only under the GIL, and a
 * sleeping thread holds nothing that another thread, or its own signal handler, could need. */
#pragma once

#include <poll.h>

#include "bytes.h"

/* A thread inside `Sender.call`. */
typedef struct {
    PyObject *result;
    bool is_dismissed;        /* it has its result, or else the event loop has its request */
    bool is_asleep, is_woken; /* `is_woken` lasts until the thread has the GIL again */
    PyThread_type_lock alarm; /* a semaphore, created for the first sleep */
} Caller;

typedef struct {
    Caller *leader;  /* NULL unless a thread is inside `lead` */
    size_t woken;    /* the number of callers with `is_woken` */
    int wake[2];     /* a pipe that interrupts the leader's wait; -1 while it is closed */
    pid_t process;   /* the one that opened the pipe */
    bool is_closing; /* the leader closes the pipe when its wait ends */
} Callers;

/* Create the pipe unless it exists. Returns false with an exception set on error. */
bool open_callers(Callers *callers);
/* Close the pipe as soon as no thread waits on it. All callers must have been dismissed. */
void close_callers(Callers *callers);

/* Returns NULL with an exception set on error. */
Caller *new_caller(void);
void free_caller(Caller *caller);

/* End the wait of a caller in `lead` or `follow`. */
void wake_caller(Callers *callers, Caller *caller);

typedef enum { WAIT_FAILED = -1, WAIT_ENDED, WAIT_INTERRUPTED /* by a signal */ } WaitEnd;

/* The following two functions wait without the GIL, until `wake_caller` or for `left_s` seconds. */

/* Also ends when one of `count` sockets is readable. `fds` must have space for one more. */
WaitEnd lead(Callers *callers, Caller *caller, struct pollfd *fds, int count, double left_s);
WaitEnd follow(Callers *callers, Caller *caller, double left_s);
