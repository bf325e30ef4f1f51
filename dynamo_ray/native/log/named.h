/* Tells whether an open log file has been deleted (rule named-files). */
#pragma once

#include <fcntl.h>
#include <stdbool.h>
#include <sys/stat.h>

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
