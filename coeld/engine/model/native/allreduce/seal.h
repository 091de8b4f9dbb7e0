/* Authenticated encryption of what the ranks of a group send each other, by libcrypto's AES-128-GCM or
 * ChaCha20-Poly1305. A rank sends the same sums to all its peers, and TLS would encrypt them once for each.
 *
 * The leader draws a key for each group and sends it to the ranks over TLS. A nonce is the sender's rank and the number
 * of its message, so none is used twice. As in TLS 1.2's GCM records, the number and the tag follow the ciphertext. */
#ifndef COELD_SEAL_H
#define COELD_SEAL_H

#include <stdint.h>

enum { SEAL_KEY_BYTES = 32, SEAL_NUMBER_BYTES = 8, SEAL_TAG_BYTES = 16, SEAL_BYTES = SEAL_NUMBER_BYTES + SEAL_TAG_BYTES };

enum { SEAL_RANKS_MAX = 32 };

typedef struct Seal Seal;

/* For one rank of one group, and one thread at a time. AES uses the first half of the key.
 * NULL: libcrypto is missing, or there is no memory. */
Seal *seal_new(const unsigned char key[SEAL_KEY_BYTES], int64_t chacha, int64_t rank);
void seal_free(Seal *seal);

/* A message has `size` bytes, of which the first `clear` are authenticated but not encrypted, and the last SEAL_BYTES
 * belong to the seal. Both functions work in place, and return 0 if they fail. */
int seal_encrypt(Seal *seal, char *message, int64_t clear, int64_t size);

/* It fails unless `sender` has sealed this message, and has done so after the last one that was decrypted here. */
int seal_decrypt(Seal *seal, int64_t sender, char *message, int64_t clear, int64_t size);

#endif
