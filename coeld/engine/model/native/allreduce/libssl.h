/* OpenSSL (1.1.1 or later) is found at run time, so the kernels build without its headers and run without it.
 * A file lists what it needs as FUNCTIONS(use), with use(result, name, (parameters)) for each function. */
#ifndef COELD_LIBSSL_H
#define COELD_LIBSSL_H

#include <dlfcn.h>
#include <stddef.h>
#include <stdint.h>

/* NULL: there is none. libcrypto's functions are found through it too. */
static inline void *open_libssl(void)
{
    static const char *const names[] = {"libssl.so.3", "libssl.so.4", "libssl.so.1.1"};
    void *library = NULL;
    for (size_t i = 0; i < sizeof names / sizeof *names && library == NULL; i++)
        library = dlopen(names[i], RTLD_NOW | RTLD_LOCAL);
    return library;
}

#define DECLARE(type, name, parameters) static type(*name) parameters;

/* A term of a condition, which needs a `library`. */
#define AND_FIND(type, name, parameters) &&(name = (type(*) parameters)(intptr_t)dlsym(library, #name)) != NULL

#endif
