/* The logits of a GGUF file in llama.cpp; see goldens_llama_cpp.py.
 *
 * Arguments: the file, the number of tokens to generate, then the prompt. Writes float32 logits to stdout: for each
 * token of the prompt, and then for each greedily chosen one. */
#include <stdio.h>
#include <stdlib.h>

#include "llama.h"

int main(int count, char **words)
{
    struct llama_model *model = llama_model_load_from_file(words[1], llama_model_default_params());
    if (model == NULL)
        return 1;
    const int prompt = count - 3, length = prompt + atoi(words[2]);
    const int vocabulary = llama_vocab_n_tokens(llama_model_get_vocab(model));
    struct llama_context_params params = llama_context_default_params();
    params.n_ctx = (uint32_t)length, params.n_threads = params.n_threads_batch = 1;
    params.type_k = params.type_v = GGML_TYPE_F32, params.flash_attn_type = LLAMA_FLASH_ATTN_TYPE_DISABLED;
    struct llama_context *context = llama_init_from_model(model, params);
    llama_token best = 0;
    for (llama_pos at = 0; at < length; at++) {
        struct llama_batch_ext *batch = llama_batch_ext_init(context);
        const int32_t row = llama_batch_ext_add_token(batch, 0, at < prompt ? atoi(words[3 + at]) : best);
        llama_batch_ext_set_pos(batch, row, &at);
        llama_batch_ext_set_output_logits(batch, row, true);
        if (llama_process(context, LLAMA_PROCESS_TYPE_DECODE, batch) != 0)
            return 1;
        llama_batch_ext_free(batch);
        const float *logits = llama_get_logits_ith(context, 0);
        fwrite(logits, sizeof(float), (size_t)vocabulary, stdout);
        best = 0;
        for (llama_token token = 1; token < vocabulary; token++)
            best = logits[token] > logits[best] ? token : best;
    }
    return 0;
}
