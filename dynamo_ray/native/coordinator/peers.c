/* A coordinator's connections to nodes, and the routes that say which of them own a key. */
#include "coordinator/coordinator.h"

bool open_peer(Coordinator *coord, Peer *peer) {
    if (peer->is_open) return true;
    if (peer->connection == NULL) return false;
    const InlineServer *server = coord->serving.server;
    if (is_for_callers(coord) && (peer->conn == NULL || !peer->conn->sock.is_active)) return false;
    int is_borrowed = server != NULL && peer->conn != NULL ? borrow_conn(peer->conn) : 0;
    if (is_borrowed) {
        const BorrowedSocket *sock = &peer->conn->sock;
        peer->last = sock->last;
        peer->clock_ms = (int64_t)remote_now_ms(sock, coord->now);
        peer->is_open = is_borrowed == 1 && peer->clock_ms >= 0;
        return peer->is_open;
    }
    CHECK(!is_for_callers(coord));
    peer->is_open = open_calls(peer->connection, names.open_calls, &peer->last, &peer->clock_ms);
    return peer->is_open;
}

bool flush_peers(Coordinator *coord) {
    CHECK(coord->serving.server == NULL); /* Python must not use a borrowed connection */
    bool ok = true;
    for (size_t i = 0; i < coord->peer_count; i++) {
        Peer *peer = &coord->peers[i];
        if (!peer->is_open) continue;
        peer->is_open = false;
        if (peer->out.size == 0) continue;
        PyObject *connection = Py_NewRef(peer->connection);
        PyObject *frames = buffer_bytes(&peer->out);
        clear_buffer(&peer->out);
        if (!send_calls(connection, names.send_now, frames, peer->last)) {
            PyErr_WriteUnraisable(connection);
            ok &= succeeded(PyObject_CallMethodNoArgs(connection, names.abort));
        }
        Py_DECREF(connection);
    }
    return ok;
}

/* connect(index, connection or None, distance_s, conn=None, rank=0): see Peer. */
PyObject *coord_connect(Coordinator *coord, PyObject *args) {
    unsigned int pos;
    PyObject *connection, *conn = Py_None;
    double distance_s;
    int rank = 0;
    const char *node = "";
    Py_ssize_t size = 0;
    if (!PyArg_ParseTuple(args, "IOd|Oiy#", &pos, &connection, &distance_s, &conn, &rank, &node,
                          &size))
        return NULL;
    if (pos >= 1 << 16)
        return PyErr_Format(PyExc_ValueError, "the connection index must be below 65536");
    if (pos >= coord->peer_count) {
        Peer *peers = PyMem_Realloc(coord->peers, (pos + 1) * sizeof(Peer));
        if (peers == NULL) return PyErr_NoMemory();
        memset(peers + coord->peer_count, 0, (pos + 1 - coord->peer_count) * sizeof(Peer));
        coord->peers = peers;
        coord->peer_count = pos + 1;
    }
    Peer *peer = &coord->peers[pos];
    if (connection != peer->connection && (peer->is_open || peer->calls.count))
        return PyErr_Format(PyExc_RuntimeError,
                            "cannot replace a connection that has calls in flight");
    Py_XSETREF(peer->connection, connection == Py_None ? NULL : Py_NewRef(connection));
    Py_XSETREF(peer->conn, Py_IS_TYPE(conn, &InlineConnectionType)
                               ? (InlineConnection *)Py_NewRef(conn)
                               : NULL);
    peer->distance_s = distance_s;
    peer->rank = rank;
    memcpy(peer->node, node, (size_t)Py_MIN(size, NODE_ID_SIZE));
    Py_RETURN_NONE;
}

void free_routes(Coordinator *coord) {
    PyMem_Free(coord->routes);
    PyMem_Free(coord->route_of);
    PyMem_Free(coord->route_keys);
    PyMem_Free(coord->used_routes);
    coord->routes = NULL;
    coord->route_of = coord->route_keys = coord->used_routes = NULL;
    coord->route_count = coord->partitions = 0;
}

static bool read_route(Coordinator *coord, Route *route, PyObject *spec) {
    const char *epoch, *replaced;
    Py_ssize_t epoch_size, replaced_size;
    PyObject *nodes;
    int has_candidate;
    if (!PyArg_ParseTuple(spec, "y#O!y#p", &epoch, &epoch_size, &PyTuple_Type, &nodes, &replaced,
                          &replaced_size, &has_candidate))
        return false;
    size_t copies = (size_t)PyTuple_GET_SIZE(nodes);
    size_t stand_ins = (size_t)replaced_size / NODE_ID_SIZE;
    memset(route, 0, sizeof *route);
    if (epoch_size != EPOCH_SIZE || copies > MAX_COPIES || stand_ins >= copies)
        return true; /* slow path only */
    memcpy(route->epoch, epoch, EPOCH_SIZE);
    for (size_t i = 0; i < copies; i++) {
        size_t peer = PyLong_AsSize_t(PyTuple_GET_ITEM(nodes, (Py_ssize_t)i));
        if (PyErr_Occurred()) return false;
        if (peer >= coord->peer_count) {
            PyErr_SetString(PyExc_IndexError,
                            "a route has an unknown connection index; call connect() first");
            return false;
        }
        route->nodes[i] = (uint32_t)peer;
    }
    route->has_candidate = has_candidate;
    route->copies = (uint32_t)copies;
    route->owners = (uint32_t)(copies - stand_ins);
    for (size_t i = 0; i < stand_ins; i++)
        memcpy(route->hint_for[route->owners + i], replaced + i * NODE_ID_SIZE, NODE_ID_SIZE);
    return true;
}

/* set_routes(route index per partition, routes): each route is (epoch, connection indexes of the
 * healthy owners and then of the stand-ins, concatenated ids of the owners that these replace,
 * Route.has_candidate). No request may be in flight. */
PyObject *coord_set_routes(Coordinator *coord, PyObject *args) {
    PyObject *route_ids, *routes;
    if (!PyArg_ParseTuple(args, "O!O!", &PyTuple_Type, &route_ids, &PyTuple_Type, &routes))
        return NULL;
    if (coord->in_flight)
        return PyErr_Format(PyExc_RuntimeError,
                            "cannot change routes while requests are in flight");
    size_t partitions = (size_t)PyTuple_GET_SIZE(route_ids),
           count = (size_t)PyTuple_GET_SIZE(routes);
    free_routes(coord);
    coord->routes = PyMem_Calloc(count + 1, sizeof(Route));
    coord->route_of = PyMem_Calloc(partitions + 1, sizeof(uint32_t));
    coord->route_keys = PyMem_Calloc(count + 1, sizeof(uint32_t));
    coord->used_routes = PyMem_Calloc(count + 1, sizeof(uint32_t));
    bool ok = coord->routes && coord->route_of && coord->route_keys && coord->used_routes;
    if (!ok) PyErr_NoMemory();
    for (size_t i = 0; ok && i < count; i++)
        ok = read_route(coord, &coord->routes[i], PyTuple_GET_ITEM(routes, (Py_ssize_t)i));
    for (size_t i = 0; ok && i < partitions; i++) {
        size_t route = PyLong_AsSize_t(PyTuple_GET_ITEM(route_ids, (Py_ssize_t)i));
        ok = !PyErr_Occurred() && route < count;
        coord->route_of[i] = (uint32_t)route;
    }
    if (!ok) {
        free_routes(coord);
        if (!PyErr_Occurred())
            PyErr_SetString(PyExc_IndexError, "a partition's route index is out of range");
        return NULL;
    }
    coord->route_count = count;
    coord->partitions = (uint32_t)partitions;
    Py_RETURN_NONE;
}
