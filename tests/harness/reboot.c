/* Makes a process see a machine that has rebooted at another time. faults.py loads it through LD_PRELOAD.
 *
 *   CLOCK_OFFSET_SECONDS   is added to the wall clock
 *   BOOT_ID_FILE           replaces the kernel's boot id. Within one boot, a node counts its downtime toward leases.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdlib.h>
#include <string.h>
#include <sys/types.h>
#include <time.h>

#define REAL(name) ((__typeof__(&name))dlsym(RTLD_NEXT, #name))

int clock_gettime(clockid_t clock, struct timespec *time) {
    static __thread __typeof__(&clock_gettime) real;
    if (!real) real = REAL(clock_gettime);
    int result = real(clock, time);
    if (result == 0 && clock == CLOCK_REALTIME) time->tv_sec += atoll(getenv("CLOCK_OFFSET_SECONDS"));
    return result;
}

int open64(const char *path, int flags, mode_t mode) {
    if (strcmp(path, "/proc/sys/kernel/random/boot_id") == 0) path = getenv("BOOT_ID_FILE");
    return REAL(open64)(path, flags, mode);
}
