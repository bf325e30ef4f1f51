/* The OpenSSL functions that cipher.c calls, taken from the copy that Python's `ssl` has loaded.
 *
 * The methods of `ssl` release the GIL and run signal handlers, which the fast path's callers in
 * other threads must not do (caller_thread.h). Looking the functions up at run time needs neither
 * OpenSSL's headers nor a second copy of the library. */
#pragma once

#include "bytes.h"

typedef struct SSL SSL;
typedef struct BIO BIO;

enum { SSL_READING = 3, SSL_ERROR_ZERO_RETURN = 6, BIO_CTRL_PENDING = 10 };

#define OPENSSL_FUNCTIONS(F)                                  \
    F(int, SSL_read, (SSL *, void *, int))                    \
    F(int, SSL_write, (SSL *, const void *, int))             \
    F(int, SSL_has_pending, (const SSL *))                    \
    F(int, SSL_want, (const SSL *))                           \
    F(int, SSL_get_error, (const SSL *, int))                 \
    F(void *, SSL_get_ex_data, (const SSL *, int))            \
    F(BIO *, SSL_get_rbio, (const SSL *))                     \
    F(BIO *, SSL_get_wbio, (const SSL *))                     \
    F(int, BIO_read, (BIO *, void *, int))                    \
    F(int, BIO_write, (BIO *, const void *, int))             \
    F(long, BIO_ctrl, (BIO *, int, long, void *))             \
    F(unsigned long, ERR_peek_last_error, (void))             \
    F(const char *, ERR_reason_error_string, (unsigned long)) \
    F(void, ERR_clear_error, (void))                          \
    F(unsigned long, OpenSSL_version_num, (void))

typedef struct {
#define DECLARE(result, name, arguments) result(*name) arguments;
    OPENSSL_FUNCTIONS(DECLARE)
#undef DECLARE
} OpenSsl;

extern OpenSsl openssl; /* filled by `load_openssl` */

/* load_openssl(path of the module `_ssl`, its OPENSSL_VERSION_NUMBER): return whether it worked. */
PyObject *load_openssl(PyObject *module, PyObject *args);

/* Return the OpenSSL connection of an `_ssl._SSLSocket` that uses memory BIOs. Returns NULL without
 * an exception if OpenSSL is not loaded, or if the object is not laid out as expected. */
SSL *ssl_of(PyObject *socket);
