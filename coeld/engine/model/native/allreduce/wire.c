#include "wire.h"
#include "libssl.h"

#include <errno.h>
#include <poll.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>

/* These constants and the functions below are compared with OpenSSL's headers by a test. */
enum {
    SSL3_RT_MAX_PLAIN_LENGTH = 1 << 14,
    SSL_FILETYPE_PEM = 1,
    TLS1_3_VERSION = 0x304,
    SSL_CTRL_MODE = 33,
    SSL_CTRL_SET_READ_AHEAD = 41,
    SSL_CTRL_SET_MIN_PROTO_VERSION = 123,
    SSL_MODE_ENABLE_PARTIAL_WRITE = 1,
    SSL_MODE_ACCEPT_MOVING_WRITE_BUFFER = 2,
    SSL_OP_CIPHER_SERVER_PREFERENCE = 1 << 22,
    SSL_VERIFY_PEER = 1,
    SSL_VERIFY_FAIL_IF_NO_PEER_CERT = 2,
    SSL_ERROR_WANT_READ = 2,
    SSL_ERROR_WANT_WRITE = 3,
};

/* What is used of libssl, and of libcrypto, which it brings along. */
#define FUNCTIONS(use)                                                                                  \
    use(void *, TLS_method, (void))                                                                     \
    use(void *, SSL_CTX_new, (void *method))                                                            \
    use(void, SSL_CTX_free, (void *trust))                                                              \
    use(long, SSL_CTX_ctrl, (void *trust, int command, long value, void *more))                         \
    use(uint64_t, SSL_CTX_set_options, (void *trust, uint64_t options))                                 \
    use(void, SSL_CTX_set_default_read_buffer_len, (void *trust, size_t bytes))                         \
    use(int, SSL_CTX_set_num_tickets, (void *trust, size_t count))                                      \
    use(int, SSL_CTX_set_ciphersuites, (void *trust, const char *names))                                \
    use(int, SSL_CTX_use_certificate_chain_file, (void *trust, const char *path))                       \
    use(int, SSL_CTX_use_PrivateKey_file, (void *trust, const char *path, int type))                    \
    use(int, SSL_CTX_load_verify_locations, (void *trust, const char *path, const char *folder))        \
    use(void, SSL_CTX_set_verify, (void *trust, int mode, void *callback))                              \
    use(void *, SSL_new, (void *trust))                                                                 \
    use(void, SSL_free, (void *ssl))                                                                    \
    use(int, SSL_set_fd, (void *ssl, int socket))                                                       \
    use(void, SSL_set_accept_state, (void *ssl))                                                        \
    use(void, SSL_set_connect_state, (void *ssl))                                                       \
    use(int, SSL_is_init_finished, (const void *ssl))                                                   \
    use(int, SSL_read, (void *ssl, void *to, int room))                                                 \
    use(int, SSL_has_pending, (const void *ssl))                                                        \
    use(int, SSL_write, (void *ssl, const void *from, int count))                                       \
    use(int, SSL_get_error, (const void *ssl, int returned))                                            \
    use(void *, SSL_get0_verified_chain, (const void *ssl))                                             \
    use(void *, OPENSSL_sk_value, (const void *stack, int at))                                          \
    use(int, X509_pubkey_digest, (const void *x509, const void *type, unsigned char *to, unsigned *n))  \
    use(void *, EVP_sha256, (void))                                                                     \
    use(void, ERR_clear_error, (void))                                                                  \
    use(unsigned long, ERR_peek_error, (void))                                                          \
    use(const char *, ERR_reason_error_string, (unsigned long error))

FUNCTIONS(DECLARE)

static int found;

static void find_functions(void)
{
    void *library = open_libssl();
    found = library != NULL FUNCTIONS(AND_FIND);
}

static const char *reason(const char *otherwise)
{
    const unsigned long error = ERR_peek_error();
    const char *text = error ? ERR_reason_error_string(error) : NULL;
    return text ? text : otherwise;
}

void *wire_trust(const char *pem, int chacha, const char **why)
{
    static pthread_once_t once = PTHREAD_ONCE_INIT;
    pthread_once(&once, find_functions);
    *why = "no libssl was found";
    if (!found)
        return NULL;
    ERR_clear_error();
    void *trust = SSL_CTX_new(TLS_method());
    if (trust != NULL && SSL_CTX_ctrl(trust, SSL_CTRL_SET_MIN_PROTO_VERSION, TLS1_3_VERSION, NULL) == 1 &&
        SSL_CTX_set_ciphersuites(trust, chacha ? "TLS_CHACHA20_POLY1305_SHA256:TLS_AES_128_GCM_SHA256"
                                               : "TLS_AES_128_GCM_SHA256:TLS_CHACHA20_POLY1305_SHA256") == 1 &&
        SSL_CTX_use_certificate_chain_file(trust, pem) == 1 &&
        SSL_CTX_use_PrivateKey_file(trust, pem, SSL_FILETYPE_PEM) == 1 &&
        SSL_CTX_load_verify_locations(trust, pem, NULL) == 1 && SSL_CTX_set_num_tickets(trust, 0) == 1) {
        SSL_CTX_ctrl(trust, SSL_CTRL_MODE, SSL_MODE_ENABLE_PARTIAL_WRITE | SSL_MODE_ACCEPT_MOVING_WRITE_BUFFER, NULL);
        SSL_CTX_ctrl(trust, SSL_CTRL_SET_READ_AHEAD, 1, NULL); /* one system call for a record, not two */
        SSL_CTX_set_default_read_buffer_len(trust, 4 * SSL3_RT_MAX_PLAIN_LENGTH);
        SSL_CTX_set_verify(trust, SSL_VERIFY_PEER | SSL_VERIFY_FAIL_IF_NO_PEER_CERT, NULL);
        if (chacha) /* also for those who call and could do either */
            SSL_CTX_set_options(trust, SSL_OP_CIPHER_SERVER_PREFERENCE);
        return trust;
    }
    *why = reason("libssl does not take it");
    SSL_CTX_free(trust);
    return NULL;
}

void wire_free_trust(void *trust) { SSL_CTX_free(trust); }

typedef struct {
    void *ssl;
    int socket;
    const char *why;
} Secure;

/* This bit marks a handle as a Secure. Its address is aligned, so a shift by two makes room without loss. */
static const int64_t SECURE_TAG = INT64_C(1) << 62;

static int64_t handle_of(Secure *one) { return SECURE_TAG | (int64_t)((uintptr_t)one >> 2); }

static Secure *secure(int64_t wire) { return wire > 0 && wire & SECURE_TAG ? (Secure *)((uintptr_t)wire << 2) : NULL; }

int64_t wire_secure(void *trust, int socket, int server)
{
    Secure *one = malloc(sizeof *one);
    if (one == NULL)
        return 0;
    *one = (Secure){.ssl = SSL_new(trust), .socket = socket, .why = "it was closed"};
    if (one->ssl == NULL || SSL_set_fd(one->ssl, socket) != 1) {
        wire_free(handle_of(one));
        return 0;
    }
    (server ? SSL_set_accept_state : SSL_set_connect_state)(one->ssl);
    return handle_of(one);
}

void wire_free(int64_t wire)
{
    Secure *one = secure(wire);
    if (one != NULL) {
        SSL_free(one->ssl);
        free(one);
    }
}

int wire_socket(int64_t wire) { return secure(wire) ? secure(wire)->socket : (int)wire; }

int wire_pending(int64_t wire) { return secure(wire) && SSL_has_pending(secure(wire)->ssl); }

const char *wire_why(int64_t wire) { return secure(wire) ? secure(wire)->why : "it was closed"; }

/* What SSL_read and SSL_write have returned, as bytes; 0: not now; -1: it is over. */
static int64_t bytes(Secure *one, int returned)
{
    if (returned > 0)
        return returned;
    const int error = SSL_get_error(one->ssl, returned);
    if (error == SSL_ERROR_WANT_READ || error == SSL_ERROR_WANT_WRITE)
        return 0;
    one->why = reason(one->why);
    return -1;
}

int64_t wire_send(int64_t wire, const void *from, size_t size)
{
    Secure *one = secure(wire);
    if (one == NULL) {
        const ssize_t sent = send((int)wire, from, size, MSG_DONTWAIT | MSG_NOSIGNAL);
        return sent >= 0 ? sent : errno == EAGAIN || errno == EINTR ? 0 : -1;
    }
    int64_t sent = 0, taken = 1;
    while ((size_t)sent < size && taken > 0) {
        const size_t left = size - (size_t)sent;
        ERR_clear_error();
        const int count = left < SSL3_RT_MAX_PLAIN_LENGTH ? (int)left : SSL3_RT_MAX_PLAIN_LENGTH;
        taken = bytes(one, SSL_write(one->ssl, (const char *)from + sent, count));
        sent += taken > 0 ? taken : 0;
    }
    return sent > 0 || size == 0 ? sent : taken;
}

int64_t wire_receive(int64_t wire, void *to, size_t room)
{
    Secure *one = secure(wire);
    if (one == NULL) {
        const ssize_t got = recv((int)wire, to, room, MSG_DONTWAIT);
        return got > 0 ? got : got < 0 && (errno == EAGAIN || errno == EINTR) ? 0 : -1;
    }
    int64_t have = 0, got = SSL3_RT_MAX_PLAIN_LENGTH; /* a shorter record is the last as a rule */
    while ((size_t)have < room && (got == SSL3_RT_MAX_PLAIN_LENGTH || (got > 0 && wire_pending(wire)))) {
        const size_t some = room - (size_t)have;
        ERR_clear_error();
        got = bytes(one, SSL_read(one->ssl, (char *)to + have, some < INT32_MAX ? (int)some : INT32_MAX));
        have += got > 0 ? got : 0;
    }
    return have > 0 ? have : got;
}

int64_t wire_wait(int64_t wire, void *to, size_t room)
{
    int64_t got = wire_pending(wire) ? wire_receive(wire, to, room) : 0;
    while (got == 0) {
        poll(&(struct pollfd){wire_socket(wire), POLLIN, 0}, 1, -1);
        got = wire_receive(wire, to, room);
    }
    return got;
}

int wire_peer(int64_t wire, char node[WIRE_NODE_BYTES])
{
    const Secure *one = secure(wire);
    unsigned char digest[64];
    unsigned size = 0;
    node[0] = 0;
    if (one == NULL || !SSL_is_init_finished(one->ssl))
        return one == NULL;
    void *chain = SSL_get0_verified_chain(one->ssl);
    if (chain != NULL && X509_pubkey_digest(OPENSSL_sk_value(chain, 0), EVP_sha256(), digest, &size) == 1)
        for (int i = 0; i < WIRE_NODE_BYTES / 2; i++)
            snprintf(node + 2 * i, 3, "%02x", digest[i]);
    return 1;
}
