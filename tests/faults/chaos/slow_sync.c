/* An LD_PRELOAD library that emulates a slow or hung disk. While the file `sync-delay` exists next to the node's data
 * directory, fsync and fdatasync wait for the number of milliseconds in that file. Deleting the file ends the wait. */
#define _GNU_SOURCE
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

enum { STEP_MS = 20 };

static long delay_ms(void) {
    const char *data_dir = getenv("TERTULIA_DATA_DIR");
    char path[4096];
    long ms = 0;
    if (!data_dir) return 0;
    snprintf(path, sizeof path, "%s/../sync-delay", data_dir);
    FILE *file = fopen(path, "re");
    if (!file) return 0;
    if (fscanf(file, "%ld", &ms) != 1) ms = 0;
    fclose(file);
    return ms;
}

static int delayed(long call, int fd) {
    for (long waited_ms = 0; waited_ms < delay_ms(); waited_ms += STEP_MS) usleep(STEP_MS * 1000);
    return syscall(call, fd);
}

int fsync(int fd) { return delayed(SYS_fsync, fd); }

int fdatasync(int fd) { return delayed(SYS_fdatasync, fd); }
