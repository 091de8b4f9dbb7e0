/* Connections to other devices: plain sockets, or TLS 1.3 that lets in members of one swarm alone.
 *
 * A connection is a handle: the file descriptor of a plain socket, or the tagged pointer that
 * `wire_secure` returns for a TLS connection. It belongs to one thread at a time. Only
 * `wire_wait` waits, and the handshake happens in the first calls by itself.
 *
 * The cryptography is libssl's (OpenSSL 1.1.1 or later), found at run time: without it `wire_trust`
 * says so, and there are no connections but plain ones. */
#ifndef COELD_WIRE_H
#define COELD_WIRE_H

#include <stddef.h>
#include <stdint.h>

enum { WIRE_NODE_BYTES = 17 }; /* with its end */

/* What a PEM file says: the own key and certificate, and the authority that has signed it as it must
 * have signed those of others. `chacha`: this processor has no instructions for AES. NULL: `why` says
 * what is wrong. */
void *wire_trust(const char *pem, int chacha, const char **why);

/* Connections that use it keep it until they are freed. */
void wire_free_trust(void *trust);

/* Round a connected socket, which remains its owner's; 0: there is no memory. */
int64_t wire_secure(void *trust, int socket, int server);
void wire_free(int64_t wire);

/* For poll, which does not know of the bytes that are pending. */
int wire_socket(int64_t wire);
int wire_pending(int64_t wire);

/* How many bytes were taken, or have come; 0: none can be just now; -1: the connection is over. What
 * could not be sent has to be offered again as it is. */
int64_t wire_send(int64_t wire, const void *from, size_t size);
int64_t wire_receive(int64_t wire, void *to, size_t room);

/* Like wire_receive, but it waits for the first byte. */
int64_t wire_wait(int64_t wire, void *to, size_t room);

/* Whether the handshake is over; then `node` is whose certificate the other end has shown. */
int wire_peer(int64_t wire, char node[WIRE_NODE_BYTES]);

/* Why a connection is over, as far as libssl knows. */
const char *wire_why(int64_t wire);

#endif
