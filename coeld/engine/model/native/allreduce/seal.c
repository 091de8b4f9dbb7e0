#include "seal.h"
#include "libssl.h"

#include <pthread.h>
#include <stdlib.h>
#include <string.h>

enum {
    EVP_CTRL_AEAD_GET_TAG = 0x10,
    EVP_CTRL_AEAD_SET_TAG = 0x11,
};

#define FUNCTIONS(use)                                                                                          \
    use(void *, EVP_aes_128_gcm, (void))                                                                        \
    use(void *, EVP_chacha20_poly1305, (void))                                                                  \
    use(void *, EVP_CIPHER_CTX_new, (void))                                                                     \
    use(void, EVP_CIPHER_CTX_free, (void *context))                                                             \
    use(int, EVP_CIPHER_CTX_ctrl, (void *context, int command, int size, void *data))                           \
    use(int, EVP_CipherInit_ex, (void *context, const void *cipher, void *engine, Bytes key, Bytes iv, int on)) \
    use(int, EVP_CipherUpdate, (void *context, unsigned char *to, int *made, Bytes from, int size))             \
    use(int, EVP_CipherFinal_ex, (void *context, unsigned char *to, int *made))

typedef const unsigned char *Bytes;
FUNCTIONS(DECLARE)

static int found;

static void find_functions(void)
{
    void *library = open_libssl();
    found = library != NULL FUNCTIONS(AND_FIND);
}

struct Seal {
    void *context;
    int64_t rank;
    uint64_t numbers[SEAL_RANKS_MAX]; /* of each rank's last message */
};

Seal *seal_new(const unsigned char key[SEAL_KEY_BYTES], int64_t chacha, int64_t rank)
{
    static pthread_once_t once = PTHREAD_ONCE_INIT;
    pthread_once(&once, find_functions);
    Seal *seal = found ? calloc(1, sizeof *seal) : NULL;
    if (seal == NULL)
        return NULL;
    seal->context = EVP_CIPHER_CTX_new(), seal->rank = rank;
    const void *cipher = chacha ? EVP_chacha20_poly1305() : EVP_aes_128_gcm();
    if (seal->context != NULL && EVP_CipherInit_ex(seal->context, cipher, NULL, key, NULL, 1) == 1)
        return seal;
    seal_free(seal);
    return NULL;
}

void seal_free(Seal *seal)
{
    EVP_CIPHER_CTX_free(seal->context);
    free(seal);
}

/* Run the cipher over a message, up to its tag. */
static int transform(Seal *seal, int encrypts, uint32_t sender, unsigned char *message, int64_t clear, int64_t size)
{
    unsigned char nonce[sizeof sender + SEAL_NUMBER_BYTES], *text = message + clear;
    memcpy(nonce, &sender, sizeof sender);
    memcpy(nonce + sizeof sender, message + size - SEAL_BYTES, SEAL_NUMBER_BYTES);
    int made;
    return EVP_CipherInit_ex(seal->context, NULL, NULL, NULL, nonce, encrypts) == 1 &&
           EVP_CipherUpdate(seal->context, NULL, &made, message, (int)clear) == 1 &&
           EVP_CipherUpdate(seal->context, text, &made, text, (int)(size - SEAL_BYTES - clear)) == 1;
}

static int finish(Seal *seal)
{
    unsigned char none[SEAL_TAG_BYTES];
    int made;
    return EVP_CipherFinal_ex(seal->context, none, &made) == 1;
}

int seal_encrypt(Seal *seal, char *message, int64_t clear, int64_t size)
{
    const uint64_t number = ++seal->numbers[seal->rank];
    memcpy(message + size - SEAL_BYTES, &number, sizeof number);
    return transform(seal, 1, (uint32_t)seal->rank, (unsigned char *)message, clear, size) && finish(seal) &&
           EVP_CIPHER_CTX_ctrl(seal->context, EVP_CTRL_AEAD_GET_TAG, SEAL_TAG_BYTES, message + size - SEAL_TAG_BYTES) == 1;
}

int seal_decrypt(Seal *seal, int64_t sender, char *message, int64_t clear, int64_t size)
{
    uint64_t number = 0;
    if (size >= clear + SEAL_BYTES)
        memcpy(&number, message + size - SEAL_BYTES, sizeof number);
    if (number <= seal->numbers[sender] || !transform(seal, 0, (uint32_t)sender, (unsigned char *)message, clear, size) ||
        EVP_CIPHER_CTX_ctrl(seal->context, EVP_CTRL_AEAD_SET_TAG, SEAL_TAG_BYTES, message + size - SEAL_TAG_BYTES) != 1 || !finish(seal))
        return 0;
    seal->numbers[sender] = number;
    return 1;
}
