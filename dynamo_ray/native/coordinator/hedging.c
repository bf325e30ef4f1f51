/* Avoids slow nodes, measures writes, and finds the requests that are late.
 *
 * core/lateness.py decides what is late and who is slow, and the slow path does the hedging.
 * server/coordinator/late_requests.py connects the two. */
#include "coordinator/coordinator.h"

/* Return whether a request is a write, or the read with which a put begins. */
static bool is_timed(const Pending *req) {
    return is_write(req) || (reads_clocks(req) && !req->is_answered);
}

uint32_t first_owner(const Coordinator *coord, const Route *route, int kind) {
    for (uint32_t i = 0; i < route->owners; i++)
        if (!coord->peers[route->nodes[i]].writes[kind].is_slow) return i;
    return 0;
}

bool avoid_slow(Coordinator *coord, Pending *req) {
    req->slow = req->kind != CLIENT_EXACT ? Py_XNewRef(coord->hedging[key_kind(req)].slow) : NULL;
    for (size_t g = 0; req->slow != NULL && is_timed(req) && g < req->group_count; g++) {
        Group *group = &req->groups[g];
        uint32_t first = first_owner(coord, group->route, key_kind(req));
        if (first == 0) continue;
        Route *route = allocate_for(req, sizeof *route);
        if (route == NULL) return false;
        *route = *group->route;
        route->nodes[0] = group->route->nodes[first];
        memcpy(route->nodes + 1, group->route->nodes, first * sizeof *route->nodes);
        group->route = route;
    }
    return true;
}

uint32_t nearest_owner(const Coordinator *coord, const Route *route) {
    uint32_t nearest = first_owner(coord, route, ORDINARY);
    for (uint32_t i = nearest + 1; i < route->owners; i++) {
        const Peer *peer = &coord->peers[route->nodes[i]],
                   *best = &coord->peers[route->nodes[nearest]];
        if (peer->writes[ORDINARY].is_slow == best->writes[ORDINARY].is_slow &&
            peer->rank < best->rank)
            nearest = i;
    }
    return nearest;
}

void request_timer(Coordinator *coord, int kind) {
    /* A caller's thread has a time limit of its own, after which it wakes the event loop. */
    if (!is_for_callers(coord)) coord->needs_timer |= 1 << kind;
}

static bool may_hedge(const Group *group) {
    return group->route->owners > 1 && group->req->count <= MAX_HEDGED_KEYS;
}

static double late_s(const Coordinator *coord, const Group *group, uint32_t owner) {
    return coord->hedging[key_kind(group->req)].usual_s +
           coord->peers[group->route->nodes[owner]].distance_s + group->req->size_s;
}

void time_write(Coordinator *coord, Group *group) {
    if (!may_hedge(group)) return;
    coord->hedging[key_kind(group->req)].requests++;
    request_timer(coord, key_kind(group->req));
}

/* This repeats `Coordinator._drop_s`. */
double mint_drop_s(const Coordinator *coord, const Group *group) {
    const Pending *req = group->req;
    if (group->route->owners == 1 && (req->is_strict || !group->route->has_candidate))
        return INFINITY;
    double most_s = fmax(OVERDUE_S, DROP_SHARE * (req->deadline - coord->now));
    double after_s = fmin(coord->overdue_after_s, most_s);
    if (may_hedge(group) && coord->hedging[ORDINARY].has_budget) {
        size_t keys = Py_MAX(coord->load + coord->python_load, req->count);
        after_s = fmin(after_s, keys > FEW_KEYS ? (double)(keys - FEW_KEYS) * LOAD_S_PER_KEY : 0);
    }
    return late_s(coord, group, 0) + after_s;
}

/* Return the age of a message, less the time that is allowed for its size. */
static double waited_s(const Group *group, uint32_t owner, double now) {
    bool is_merge = owner != 0 && is_put(group->req);
    double sent_at = is_merge ? group->messages[0].replied_at : group->req->start_time;
    return now - sent_at - group->req->size_s;
}

void record_write(Coordinator *coord, const Group *group, uint32_t owner) {
    if (group->req->count > MAX_HEDGED_KEYS) return;
    Peer *peer = &coord->peers[group->route->nodes[owner]];
    int kind = key_kind(group->req);
    double took_s = waited_s(group, owner, coord->now);
    if (peer->writes[kind].answers++ == 0 || took_s > peer->writes[kind].slowest_s)
        peer->writes[kind].slowest_s = took_s;
}

/* See `Coordinator._values_late_at`, which also sees a reply that is still arriving. */
static double values_late_at(const Coordinator *coord, const Group *group) {
    const Pending *req = group->req;
    double wait_s = late_s(coord, group, group->nearest), silence_s = wait_s - req->size_s;
    double latest = group->held_at + fmin((req->deadline - group->held_at) / 2, wait_s);
    double replied_at = coord->peers[group->route->nodes[group->nearest]].replied_at;
    return fmax(group->held_at + silence_s, fmin(latest, replied_at + silence_s));
}

/* Return when the slow path would hedge a group, or infinity. */
static double group_late_at(const Coordinator *coord, const Group *group) {
    const Pending *req = group->req;
    if (group->held_at) return values_late_at(coord, group);
    double at = INFINITY;
    for (uint32_t i = 0; is_disputed(group) && i < group->sent; i++)
        if (group->messages[i].replied_at == 0)
            at = fmin(at, group->replied_at + late_s(coord, group, i));
    if (reads_clocks(req) && may_hedge(group) && !group->has_quorum &&
        group->counted >= req->quorum)
        return req->start_time + late_s(coord, group, 0); /* it waits only for the minter */
    if (!is_write(req) || group->replies || !may_hedge(group)) return at;
    at = req->start_time + late_s(coord, group, 0);
    if (is_put(req)) return at;
    double replied_at = coord->peers[group->route->nodes[0]].replied_at;
    return fmax(at, replied_at + late_s(coord, group, 0) - group->req->size_s);
}

static double late_at(const Coordinator *coord, const Pending *req) {
    double at = INFINITY;
    for (size_t g = 0; !req->is_answered && g < req->group_count; g++)
        at = fmin(at, group_late_at(coord, &req->groups[g]));
    return at;
}

PyObject *coord_late_at(Coordinator *coord, PyObject *Py_UNUSED(unused)) {
    double at = INFINITY;
    for (const Pending *req = coord->open.first; req != NULL; req = req->next)
        at = fmin(at, late_at(coord, req));
    return PyFloat_FromDouble(at);
}

/* fall_back_to_hedge(is_exact, now, most): the oldest requests go first. The limit and the result
 * count groups, because the slow path replays all groups of a request. */
PyObject *coord_fall_back_to_hedge(Coordinator *coord, PyObject *args) {
    int kind;
    double now;
    long most, count = 0;
    if (!PyArg_ParseTuple(args, "pdl", &kind, &now, &most)) return NULL;
    for (Pending *req = coord->open.first, *next; req != NULL; req = next) {
        next = req->next;
        bool needs_budget = req->kind != CLIENT_GET && !reads_clocks(req);
        if (count >= most && needs_budget) continue;
        if (key_kind(req) != kind || late_at(coord, req) > now) continue;
        if (needs_budget) count += (long)req->group_count;
        fall_back(coord, req);
    }
    return PyLong_FromLong(count);
}

/* set_hedging(is_exact, usual_s, has_budget, ids of the slow nodes, their connection indexes) */
PyObject *coord_set_hedging(Coordinator *coord, PyObject *args) {
    int kind, has_budget;
    double usual_s;
    PyObject *slow, *indexes;
    if (!PyArg_ParseTuple(args, "pdpO!O!", &kind, &usual_s, &has_budget, &PyFrozenSet_Type, &slow,
                          &PyTuple_Type, &indexes))
        return NULL;
    Hedging *hedging = &coord->hedging[kind];
    hedging->usual_s = usual_s;
    hedging->has_budget = has_budget;
    Py_XSETREF(hedging->slow, PyTuple_GET_SIZE(indexes) ? Py_NewRef(slow) : NULL);
    for (size_t i = 0; i < coord->peer_count; i++) coord->peers[i].writes[kind].is_slow = false;
    for (Py_ssize_t i = 0; i < PyTuple_GET_SIZE(indexes); i++) {
        size_t index = PyLong_AsSize_t(PyTuple_GET_ITEM(indexes, i));
        if (PyErr_Occurred()) return NULL;
        if (index >= coord->peer_count)
            return PyErr_Format(PyExc_IndexError, "a slow node has an unknown connection index");
        coord->peers[index].writes[kind].is_slow = true;
    }
    Py_RETURN_NONE;
}

/* Return whether a write lacks its quorum, and is late at the node with this connection index. */
static bool is_late_at(const Coordinator *coord, const Pending *req, uint32_t node, double now) {
    for (const Group *group = req->groups; group < req->groups + req->group_count; group++)
        for (uint32_t i = 0; !group->has_quorum && i < group->sent; i++)
            if (group->route->nodes[i] == node && group->messages[i].replied_at == 0 &&
                waited_s(group, i, now) + req->size_s > late_s(coord, group, i))
                return true;
    return false;
}

/* fall_back_if_overdue(is_exact, connection index, now): see `Hedging.overdue_calls`. */
PyObject *coord_fall_back_if_overdue(Coordinator *coord, PyObject *args) {
    int kind;
    unsigned int node;
    double now;
    if (!PyArg_ParseTuple(args, "pId", &kind, &node, &now)) return NULL;
    for (Pending *req = coord->open.first, *next; req != NULL; req = next) {
        next = req->next;
        if (is_timed(req) && key_kind(req) == kind && is_late_at(coord, req, node, now))
            fall_back(coord, req);
    }
    Py_RETURN_NONE;
}

/* Raise each node's entry in `longest_s` to the wait for its writes of up to `max_keys` keys. */
static void find_waits(double *longest_s, const List *list, int kind, size_t max_keys, double now) {
    for (const Pending *req = list->first; req != NULL; req = req->next) {
        if (!is_timed(req) || key_kind(req) != kind || req->count > max_keys) continue;
        for (const Group *group = req->groups; group < req->groups + req->group_count; group++)
            for (uint32_t i = 0; i < group->sent; i++) {
                double *of_node = &longest_s[group->route->nodes[i]];
                if (group->messages[i].replied_at == 0)
                    *of_node = fmax(*of_node, waited_s(group, i, now));
            }
    }
}

/* write_waits(is_exact, now, of_all=False): `of_all` includes the large and lingering writes. */
PyObject *coord_write_waits(Coordinator *coord, PyObject *args) {
    int kind, of_all = false;
    double now;
    if (!PyArg_ParseTuple(args, "pd|p", &kind, &now, &of_all)) return NULL;
    double *longest_s = PyMem_Calloc(coord->peer_count, sizeof *longest_s);
    if (longest_s == NULL) return PyErr_NoMemory();
    find_waits(longest_s, &coord->open, kind, of_all ? SIZE_MAX : MAX_HEDGED_KEYS, now);
    if (of_all && kind == ORDINARY) find_waits(longest_s, &coord->lingering, kind, SIZE_MAX, now);
    PyObject *waits = PyList_New(0);
    for (size_t i = 0; waits != NULL && i < coord->peer_count; i++)
        if (longest_s[i] > 0 &&
            !append_new(waits, Py_BuildValue("nd", (Py_ssize_t)i, longest_s[i])))
            Py_CLEAR(waits);
    PyMem_Free(longest_s);
    return waits;
}

/* write_latencies(is_exact) */
PyObject *coord_write_latencies(Coordinator *coord, PyObject *args) {
    int kind;
    if (!PyArg_ParseTuple(args, "p", &kind)) return NULL;
    PyObject *latencies = PyList_New(0);
    for (size_t i = 0; latencies != NULL && i < coord->peer_count; i++) {
        Peer *peer = &coord->peers[i];
        if (peer->writes[kind].answers == 0) continue;
        peer->writes[kind].answers = 0;
        PyObject *entry = Py_BuildValue("nd", (Py_ssize_t)i, peer->writes[kind].slowest_s);
        if (!append_new(latencies, entry)) Py_CLEAR(latencies);
    }
    unsigned long long requests = coord->hedging[kind].requests;
    coord->hedging[kind].requests = 0;
    return latencies == NULL ? NULL : Py_BuildValue("KN", requests, latencies);
}
