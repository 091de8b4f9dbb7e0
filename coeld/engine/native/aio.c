/* Linux's asynchronous reads, for which the C library has no wrappers. All return -errno on failure. */
#define _GNU_SOURCE
#include <errno.h>
#include <linux/aio_abi.h>
#include <stdint.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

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
