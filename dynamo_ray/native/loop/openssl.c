#include "loop/openssl.h"

#include <dlfcn.h>

OpenSsl openssl;

/* The start of PySSLSocket in CPython's Modules/_ssl.c. It is private, so `ssl_of` checks it. */
typedef struct {
    PyObject_HEAD
    PyObject *socket; /* NULL with memory BIOs */
    SSL *ssl;
    PyObject *context;
} SslSocket;

PyObject *load_openssl(PyObject *Py_UNUSED(module), PyObject *args) {
    const char *path;
    unsigned long version;
    if (!PyArg_ParseTuple(args, "sk", &path, &version)) return NULL;
    /* With this handle, `dlsym` searches only the module and the libraries that it depends on. */
    void *library = dlopen(path, RTLD_LAZY | RTLD_NOLOAD);
    if (library == NULL) Py_RETURN_FALSE;
    OpenSsl found;
    bool ok = true;
#define FIND(result, name, arguments) \
    ok = ok && (found.name = (result(*) arguments)dlsym(library, #name)) != NULL;
    OPENSSL_FUNCTIONS(FIND)
    dlclose(library); /* Python never unloads a module */
    /* The versions differ if the module is bound to another copy, for example by LD_PRELOAD. */
    if (!ok || found.OpenSSL_version_num() != version) Py_RETURN_FALSE;
    openssl = found;
    Py_RETURN_TRUE;
}

SSL *ssl_of(PyObject *socket) {
    const SslSocket *fields = (const SslSocket *)socket;
    const PyTypeObject *type = Py_TYPE(socket);
    if (openssl.SSL_read == NULL || strcmp(type->tp_name, "_ssl._SSLSocket") != 0) return NULL;
    if (type->tp_basicsize < (Py_ssize_t)sizeof *fields) return NULL;
    PyObject *context = PyObject_GetAttrString(socket, "context");
    bool fits = context != NULL && fields->context == context && fields->socket == NULL;
    Py_XDECREF(context);
    PyErr_Clear();
    /* CPython stores the object's address in the connection. */
    fits = fits && fields->ssl != NULL && openssl.SSL_get_ex_data(fields->ssl, 0) == socket;
    return fits ? fields->ssl : NULL;
}
