/* The logits of a GGUF file's MTP head in llama.cpp; see goldens_draft_heads.py.
 *
 * Arguments: the file, then the tokens. The head reads the model's hidden states up to the last CHAINED tokens, and its
 * own for those. Writes float32 logits for each token but the first to stdout. */
#include <stdio.h>
#include <stdlib.h>

#include "llama.h"

static struct llama_context *context_of(struct llama_model *model, enum llama_context_type type)
{
    struct llama_context_params params = llama_context_default_params();
    params.ctx_type = type, params.n_threads = params.n_threads_batch = 1;
    params.type_k = params.type_v = GGML_TYPE_F32, params.flash_attn_type = LLAMA_FLASH_ATTN_TYPE_DISABLED;
    struct llama_context *context = llama_init_from_model(model, params);
    llama_set_embeddings_nextn(context, true, type == LLAMA_CONTEXT_TYPE_MTP);
    return context;
}

/* Returns the token's hidden state as the head reads it. */
static const float *decode(struct llama_context *context, llama_token token, llama_pos position, const float *hidden)
{
    struct llama_batch_ext *batch = llama_batch_ext_init(context);
    const int32_t at = llama_batch_ext_add_token(batch, 0, token);
    const size_t width = (size_t)llama_model_n_embd_out(llama_get_model(context));
    llama_batch_ext_set_pos(batch, at, &position);
    llama_batch_ext_set_output_logits(batch, at, true);
    if (hidden != NULL)
        llama_batch_ext_set_embd_state(batch, at, (struct llama_embd){hidden, 1, width});
    if (llama_process(context, LLAMA_PROCESS_TYPE_DECODE, batch) != 0)
        exit(1);
    llama_batch_ext_free(batch);
    return llama_get_embeddings_nextn_ith(context, 0);
}

int main(int count, char **words)
{
    struct llama_model_params params = llama_model_default_params();
    params.load_mtp = true;
    struct llama_model *model = llama_model_load_from_file(words[1], params);
    if (model == NULL)
        return 1;
    struct llama_context *target = context_of(model, LLAMA_CONTEXT_TYPE_DEFAULT);
    struct llama_context *head = context_of(model, LLAMA_CONTEXT_TYPE_MTP);
    const float *hidden = NULL;
    for (int at = 0, pairs = count - 3; at < pairs; at++) {
        if (at < pairs - CHAINED)
            hidden = decode(target, atoi(words[2 + at]), at, NULL);
        hidden = decode(head, atoi(words[3 + at]), at, hidden);
        const size_t vocabulary = (size_t)llama_vocab_n_tokens(llama_model_get_vocab(model));
        fwrite(llama_get_logits_ith(head, 0), sizeof(float), vocabulary, stdout);
    }
    return 0;
}
