/* Sends and answers pings while they bring no news, as wire/peers.py and wire/connections.py do.
 *
 * This runs on the thread that serves requests, so a member that is stuck falls silent. Whatever is
 * unusual goes to Python, which first learns of all heartbeats so far. */
#pragma once

#include "bytes.h"

struct InlineConnection;

typedef enum { NOT_ASKED, LENT, WITHHELD } Terms;

/* The state for answering the other side's pings, from `Connection.lend_answers`. */
typedef struct {
    Terms terms;
    unsigned long long condition;
    struct InlineConnection *delegator; /* the connection to the same node, which pings less */
    bool has_reading;                   /* some ping has renewed the socket's clock reading */
} PingAnswers;

/* The state for this side's pings, from `Peer.lend_pings`. */
typedef struct {
    Terms terms;
    double interval_s, phase_s;
    unsigned long long condition; /* the other side's */
    int is_idle, is_pinged, skipped;
    unsigned long long last; /* the socket's last call, unless a request has followed */
    unsigned long long call; /* of the unanswered ping, or 0 */
    double sent_at;
    Buffer heard; /* an array of Heard */
} OwnPings;

/* Handle the pings and pongs at the start of `chunk`. Returns their size, or -1 on error. */
Py_ssize_t take_heartbeats(struct InlineConnection *conn, Slice chunk);

/* Send the ping that is due, or skip it. Returns 1 and the time of the next one, 0 if Python must
 * do it, or -1 on error. */
int send_heartbeat(struct InlineConnection *conn, double *next_at);

/* Tell Python of the heartbeats, once all else has been returned. Returns false on error. */
bool return_heartbeats(struct InlineConnection *conn);
