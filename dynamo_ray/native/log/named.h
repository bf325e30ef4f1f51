/* Tells whether an open log file has been deleted (rule named-files), or may be another machine's
 * by now (rule one-holder). */
#pragma once

#include <fcntl.h>
#include <stdbool.h>
#include <sys/stat.h>
#include <time.h>

/* `lease_end_s` is by the clock of process/leases.py. */
static inline bool has_passed(double lease_end_s) {
    struct timespec now;
#ifdef CLOCK_BOOTTIME
    clock_gettime(CLOCK_BOOTTIME, &now);
#else
    clock_gettime(CLOCK_MONOTONIC, &now);
#endif
    return (double)now.tv_sec + (double)now.tv_nsec / 1e9 >= lease_end_s;
}

static inline bool has_name(int fd) {
#ifdef STATX_NLINK
    /* Ask for no timestamp: once one has been read, Linux updates the inode at the next write. */
    struct statx links;
    if (statx(fd, "", AT_EMPTY_PATH | AT_STATX_DONT_SYNC, STATX_NLINK, &links) == 0)
        return links.stx_nlink > 0;
#endif
    struct stat all;
    return fstat(fd, &all) == 0 && all.st_nlink > 0;
}
