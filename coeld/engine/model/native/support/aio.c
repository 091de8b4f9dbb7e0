/* Linux's asynchronous reads, for which the C library has no wrappers, and memory to read into. All return -errno on
 * failure. */
#define _GNU_SOURCE
#include <errno.h>
#include <linux/aio_abi.h>
#include <pthread.h>
#include <stdint.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#ifndef MADV_COLD
#define MADV_COLD 20
#endif

enum { HUGE_BYTES = 2 << 20, STOCK_BYTES = 4 * HUGE_BYTES };

static int64_t checked(long result) { return result < 0 ? -errno : result; }

int64_t coeld_aio_setup(int64_t requests)
{
    aio_context_t context = 0;
    return syscall(SYS_io_setup, requests, &context) < 0 ? -errno : (int64_t)context;
}

/* Waits for the reads in flight. */
int64_t coeld_aio_destroy(int64_t context) { return checked(syscall(SYS_io_destroy, context)); }

/* Read `count` extents (offset, bytes) of a file to consecutive memory. Returns how many were submitted. */
int64_t coeld_aio_read(int64_t context, int64_t tag, int64_t file, int64_t address, const int64_t (*extents)[2],
                       int64_t count)
{
    struct iocb requests[count], *list[count];
    for (int64_t i = 0; i < count; address += extents[i++][1]) {
        requests[i] = (struct iocb){.aio_data = (uint64_t)tag, .aio_lio_opcode = IOCB_CMD_PREAD,
                                    .aio_fildes = (uint32_t)file, .aio_buf = (uint64_t)address,
                                    .aio_nbytes = (uint64_t)extents[i][1], .aio_offset = extents[i][0]};
        list[i] = &requests[i];
    }
    return checked(syscall(SYS_io_submit, context, count, list));
}

/* Wait for at least one read. Returns how many `events` there are: 0 after the timeout. */
int64_t coeld_aio_wait(int64_t context, struct io_event *events, int64_t room, int64_t timeout_ms)
{
    struct timespec timeout = {timeout_ms / 1000, timeout_ms % 1000 * 1000000};
    return checked(syscall(SYS_io_getevents, context, 1L, room, events, &timeout));
}

/* Read `count` blocks (file, offset) of equal size to consecutive memory, and wait for all: the disk gets them in one
 * batch, and the thread wakes once. `results` get the bytes or -errno of each. Without a context, pread. */
int64_t coeld_aio_read_blocks(int64_t context, const int64_t (*blocks)[2], int64_t count, int64_t address,
                              int64_t bytes, int64_t *results, int64_t timeout_ms)
{
    if (context == 0 || count == 0) {
        for (int64_t i = 0; i < count; i++)
            results[i] = checked(pread((int)blocks[i][0], (void *)(address + i * bytes), (size_t)bytes, blocks[i][1]));
        return 0;
    }
    struct iocb requests[count], *list[count];
    struct io_event events[count];
    for (int64_t i = 0; i < count; i++) {
        requests[i] = (struct iocb){.aio_data = (uint64_t)i, .aio_lio_opcode = IOCB_CMD_PREAD,
                                    .aio_fildes = (uint32_t)blocks[i][0], .aio_buf = (uint64_t)(address + i * bytes),
                                    .aio_nbytes = (uint64_t)bytes, .aio_offset = blocks[i][1]};
        list[i] = &requests[i];
    }
    const int64_t taken = checked(syscall(SYS_io_submit, context, count, list));
    if (taken != count)
        return taken < 0 ? taken : -EAGAIN;
    for (int64_t left = count; left > 0;) {
        struct timespec timeout = {timeout_ms / 1000, timeout_ms % 1000 * 1000000};
        const int64_t done = checked(syscall(SYS_io_getevents, context, left, left, events, &timeout));
        if (done <= 0 && done != -EINTR)
            return done < 0 ? done : -ETIMEDOUT;
        for (int64_t i = 0; i < done; i++, left--)
            results[events[i].data] = events[i].res;
    }
    return 0;
}

static size_t rounded_up(size_t size, size_t step) { return (size + step - 1) / step * step; }

/* Huge pages, split into ordinary ones: a part of a huge page could not be given back to the system. NULL: no memory. */
static char *contiguous_pages(size_t size)
{
    char *all = mmap(NULL, size + HUGE_BYTES, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    if (all == MAP_FAILED)
        return NULL;
    char *pages = (char *)rounded_up((size_t)all, HUGE_BYTES);
    if (pages > all)
        munmap(all, (size_t)(pages - all));
    munmap(pages + size, (size_t)(all + HUGE_BYTES - pages));
    madvise(pages, size, MADV_HUGEPAGE);
    memset(pages, 1, size); /* splitting would free pages of zeros */
    madvise(pages, size, MADV_NOHUGEPAGE);
    for (size_t at = 0; at < size; at += HUGE_BYTES)
        madvise(pages + at, 1, MADV_COLD); /* advice on a part of a huge page splits it */
    return pages;
}

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static char *stock; /* contiguous pages that no mapping has got yet */
static size_t left;

void coeld_release_stock(void)
{
    pthread_mutex_lock(&lock);
    if (left > 0)
        munmap(stock, left);
    left = 0;
    pthread_mutex_unlock(&lock);
}

/* Replace the pages of a mapping by physically contiguous ones, if the system has huge pages. A direct read then has
 * one or two DMA segments instead of one for each page. The content is undefined. */
int64_t coeld_make_contiguous(int64_t address, int64_t bytes)
{
    const size_t size = rounded_up((size_t)bytes, (size_t)getpagesize());
    int64_t result = -ENOMEM;
    pthread_mutex_lock(&lock);
    if (left < size) {
        if (left > 0)
            munmap(stock, left);
        left = size > STOCK_BYTES ? rounded_up(size, HUGE_BYTES) : STOCK_BYTES;
        left = (stock = contiguous_pages(left)) != NULL ? left : 0;
    }
    if (left > 0 && mremap(stock, size, size, MREMAP_MAYMOVE | MREMAP_FIXED, (void *)address) != MAP_FAILED)
        stock += size, left -= size, result = 0;
    pthread_mutex_unlock(&lock);
    return result;
}
