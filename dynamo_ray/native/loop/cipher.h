/* Encrypts and decrypts the records of an established TLS connection (wire/tls/ciphers.py).
 *
 * A `cipher` below is a native Cipher, which runs no Python and keeps the GIL, or a PythonCipher.
 * The functions set no exception: a failure ends the connection, as a socket error does. */
#pragma once

#include "bytes.h"

enum { RECORD_BYTES = 1 << 14 }; /* the most plaintext in one TLS record */

/* Append the records for `plain` to `records`. Returns false if nothing more may be sent. */
bool encrypt_into(PyObject *cipher, Slice plain, Buffer *records);

/* Replace `size` received bytes with the plaintext of the records that they complete, and return
 * its size. The first record may have begun earlier, so `bytes` needs RECORD_BYTES more space. */
size_t decrypt_in_place(PyObject *cipher, uint8_t *bytes, size_t size);

/* Return whether the other side has sent close_notify, or the cipher has failed. */
bool has_ended(PyObject *cipher);
