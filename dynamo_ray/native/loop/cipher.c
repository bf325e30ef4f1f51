#include "loop/cipher.h"

#include <limits.h>

#include "functions.h"
#include "loop/openssl.h"

typedef struct {
    PyObject_HEAD
    PyObject *socket; /* the `_ssl._SSLSocket` that owns the next three */
    SSL *ssl;
    BIO *incoming, *outgoing;
    char is_ended;
    const char *problem; /* NULL unless the cipher has failed */
} Cipher;

static PyTypeObject CipherType;
static const char NO_MEMORY[] = "out of memory";

/* End the connection because of `problem`, or else of OpenSSL's last error. Returns false. */
static bool fail(Cipher *cipher, const char *problem) {
    if (problem == NULL) problem = openssl.ERR_reason_error_string(openssl.ERR_peek_last_error());
    openssl.ERR_clear_error(); /* or Python would report it for another connection */
    cipher->problem = problem != NULL ? problem : "unknown error";
    cipher->is_ended = true;
    return false;
}

static size_t pending(BIO *bio) { return (size_t)openssl.BIO_ctrl(bio, BIO_CTRL_PENDING, 0, NULL); }

/* One record at a time, because a memory BIO never shrinks. */
static bool write_records(Cipher *cipher, Slice plain, Buffer *records) {
    if (cipher->problem != NULL) return false;
    for (size_t done = 0; done < plain.size;) {
        size_t piece = plain.size - done < RECORD_BYTES ? plain.size - done : RECORD_BYTES;
        int written = openssl.SSL_write(cipher->ssl, plain.ptr + done, (int)piece);
        if (written <= 0) return fail(cipher, NULL);
        done += (size_t)written;
        size_t size = pending(cipher->outgoing);
        uint8_t *pos = reserve(records, size);
        if (pos == NULL) return fail(cipher, NO_MEMORY);
        if (openssl.BIO_read(cipher->outgoing, pos, (int)size) != (int)size)
            return fail(cipher, NULL);
        records->size += size;
    }
    return true;
}

/* `plain` has space for `cap` bytes, and may overlap `records`. Returns the plaintext's size. */
static size_t read_records(Cipher *cipher, Slice records, uint8_t *plain, size_t cap) {
    if (cipher->is_ended) return 0;
    if (records.size && openssl.BIO_write(cipher->incoming, records.ptr, (int)records.size) <= 0)
        return fail(cipher, NO_MEMORY);
    size_t size = 0;
    while (pending(cipher->incoming) || openssl.SSL_has_pending(cipher->ssl)) {
        int got = openssl.SSL_read(cipher->ssl, plain + size, (int)(cap - size));
        if (got > 0) {
            size += (size_t)got;
            continue;
        }
        /* SSL_get_error would mistake an old error of this thread for one of this call. */
        if (openssl.SSL_want(cipher->ssl) == SSL_READING) break; /* the record is incomplete */
        cipher->is_ended = true;
        if (openssl.SSL_get_error(cipher->ssl, got) != SSL_ERROR_ZERO_RETURN) fail(cipher, NULL);
        break;
    }
    return size;
}

/* ---- for borrowed sockets */

/* Call a method of a PythonCipher. Returns bytes, or NULL after reporting an exception. */
static PyObject *call_python(PyObject *cipher, const char *method, Slice bytes) {
    PyObject *result = PyObject_CallMethod(cipher, method, "y#", bytes.ptr, (Py_ssize_t)bytes.size);
    if (result != NULL && PyBytes_AsString(result) == NULL) Py_CLEAR(result);
    if (result == NULL) PyErr_WriteUnraisable(cipher);
    return result;
}

bool encrypt_into(PyObject *cipher, Slice plain, Buffer *records) {
    if (Py_IS_TYPE(cipher, &CipherType)) return write_records((Cipher *)cipher, plain, records);
    PyObject *result = call_python(cipher, "encrypt", plain);
    bool ok = result != NULL && slice_of(result).size >= plain.size &&
              append_bytes(records, slice_of(result));
    Py_XDECREF(result);
    return ok;
}

size_t decrypt_in_place(PyObject *cipher, uint8_t *bytes, size_t size) {
    size_t cap = size + RECORD_BYTES;
    if (Py_IS_TYPE(cipher, &CipherType))
        return read_records((Cipher *)cipher, (Slice){bytes, size}, bytes, cap);
    /* If the call fails, records are missing, and so the next one does not decrypt. */
    PyObject *result = call_python(cipher, "decrypt", (Slice){bytes, size});
    size = result != NULL && slice_of(result).size <= cap ? slice_of(result).size : 0;
    if (size) memcpy(bytes, slice_of(result).ptr, size);
    Py_XDECREF(result);
    return size;
}

bool has_ended(PyObject *cipher) {
    if (Py_IS_TYPE(cipher, &CipherType)) return ((Cipher *)cipher)->is_ended;
    PyObject *is_ended = PyObject_GetAttrString(cipher, "is_ended");
    if (is_ended == NULL) PyErr_WriteUnraisable(cipher);
    bool result = is_ended != Py_False;
    Py_XDECREF(is_ended);
    return result;
}

/* ---- for Python */

/* Free `buffer` and return its content. If that is lost, the connection must not continue. */
static PyObject *take_bytes(Cipher *cipher, Buffer *buffer) {
    PyObject *bytes = buffer_bytes(buffer);
    PyMem_Free(buffer->ptr);
    if (bytes == NULL) fail(cipher, NO_MEMORY);
    return bytes;
}

static PyObject *cipher_encrypt(Cipher *cipher, PyObject *plain) {
    Py_buffer view;
    Buffer records = {NULL, 0, 0, false};
    if (PyObject_GetBuffer(plain, &view, PyBUF_SIMPLE)) return NULL;
    if (!write_records(cipher, (Slice){view.buf, (size_t)view.len}, &records)) records.size = 0;
    PyBuffer_Release(&view);
    return take_bytes(cipher, &records);
}

static PyObject *cipher_decrypt(Cipher *cipher, PyObject *records) {
    Py_buffer view;
    Buffer plain = {NULL, 0, 0, false};
    if (PyObject_GetBuffer(records, &view, PyBUF_SIMPLE)) return NULL;
    size_t cap = pending(cipher->incoming) + (size_t)view.len + RECORD_BYTES;
    if (cap > INT_MAX || reserve(&plain, cap) == NULL) fail(cipher, NO_MEMORY);
    else plain.size = read_records(cipher, (Slice){view.buf, (size_t)view.len}, plain.ptr, cap);
    PyBuffer_Release(&view);
    return take_bytes(cipher, &plain);
}

/* native_cipher(socket): return the Cipher of an `_ssl._SSLSocket`, or None. */
static PyObject *native_cipher(PyObject *Py_UNUSED(module), PyObject *socket) {
    SSL *ssl = ssl_of(socket);
    if (ssl == NULL) Py_RETURN_NONE;
    Cipher *cipher = (Cipher *)CipherType.tp_alloc(&CipherType, 0);
    if (cipher == NULL) return NULL;
    cipher->socket = Py_NewRef(socket);
    cipher->ssl = ssl;
    cipher->incoming = openssl.SSL_get_rbio(ssl);
    cipher->outgoing = openssl.SSL_get_wbio(ssl);
    return (PyObject *)cipher;
}

static void cipher_dealloc(Cipher *cipher) {
    Py_XDECREF(cipher->socket);
    Py_TYPE(cipher)->tp_free(cipher);
}

static PyMethodDef cipher_methods[] = {
    {"encrypt", (PyCFunction)cipher_encrypt, METH_O, "Return the records for some plaintext."},
    {"decrypt", (PyCFunction)cipher_decrypt, METH_O,
     "Return the plaintext of the records that the received bytes complete."},
    {NULL, NULL, 0, NULL},
};

static PyMemberDef cipher_members[] = {
    {"is_ended", T_BOOL, offsetof(Cipher, is_ended), READONLY, "True if input is ignored."},
    {"problem", T_STRING, offsetof(Cipher, problem), READONLY, "Why the cipher failed, or None."},
    {NULL, 0, 0, 0, NULL},
};

static PyTypeObject CipherType = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "dynamo_ray.native._compiled.Cipher",
    .tp_doc = "Encrypts and decrypts a TLS connection's records without releasing the GIL.",
    .tp_basicsize = sizeof(Cipher),
    .tp_flags = Py_TPFLAGS_DEFAULT,
    .tp_dealloc = (destructor)cipher_dealloc,
    .tp_methods = cipher_methods,
    .tp_members = cipher_members,
};

static PyMethodDef functions[] = {
    {"load_openssl", load_openssl, METH_VARARGS,
     "Find the OpenSSL functions that the module `_ssl` uses. Return whether that worked."},
    {"native_cipher", native_cipher, METH_O,
     "Return the Cipher of an `_ssl._SSLSocket`, or None if C code cannot use it."},
    {NULL, NULL, 0, NULL},
};

int add_cipher(PyObject *module) {
    return PyModule_AddType(module, &CipherType) ? -1 : PyModule_AddFunctions(module, functions);
}
