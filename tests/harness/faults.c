/* Injects disk and network faults into a node through LD_PRELOAD. faults.py and tests/faults/chaos use it.
 *
 * A fault is active while a file with its name exists in FAULT_DIR:
 *
 *   hung_sync       fsync and fdatasync block
 *   slow_sync       fsync and fdatasync take 1.5 s
 *   hung_read       pread blocks
 *   bad_INODE_PAGE  pread fails with EIO on that 4 KiB page, and so does a partial write. Writing the whole page ends the fault.
 *   drop_udp_PORT   datagrams to PORT are discarded
 *
 * If FAULT_PORT_OFFSET is set, it is added to the port of every outgoing TCP connection.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <dirent.h>
#include <errno.h>
#include <netinet/in.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <unistd.h>

#define REAL(name) ((__typeof__(&name))dlsym(RTLD_NEXT, #name))

static int is_active(const char *fault) {
    char path[4096];
    snprintf(path, sizeof path, "%s/%s", getenv("FAULT_DIR"), fault);
    return access(path, F_OK) == 0;
}

static void block_while(const char *fault) {
    while (is_active(fault)) usleep(50000);
}

static void delay_sync(void) {
    block_while("hung_sync");
    if (is_active("slow_sync")) usleep(1500000);
}

static int is_ipv4(int fd, int expected_type, const struct sockaddr *address) {
    int type = 0;
    socklen_t size = sizeof type;
    return address && address->sa_family == AF_INET && getsockopt(fd, SOL_SOCKET, SO_TYPE, &type, &size) == 0 &&
           type == expected_type;
}

static int hits_bad_page(int fd, off64_t start, off64_t end, int is_write) {
    DIR *faults = opendir(getenv("FAULT_DIR"));
    if (!faults) return 0;
    int is_hit = 0;
    for (struct dirent *fault; (fault = readdir(faults));) {
        struct stat file;
        unsigned long inode;
        long page;
        if (sscanf(fault->d_name, "bad_%lu_%ld", &inode, &page) != 2 || fstat(fd, &file) || file.st_ino != inode) continue;
        off64_t from = page * 4096, to = from + 4096;
        if (is_write && start <= from && to <= end) unlinkat(dirfd(faults), fault->d_name, 0);
        else if (start < to && from < end) is_hit = 1;
    }
    closedir(faults);
    if (is_hit) errno = EIO;
    return is_hit;
}

int fsync(int fd) {
    delay_sync();
    return REAL(fsync)(fd);
}

int fdatasync(int fd) {
    delay_sync();
    return REAL(fdatasync)(fd);
}

ssize_t pread64(int fd, void *data, size_t size, off64_t offset) {
    block_while("hung_read");
    return hits_bad_page(fd, offset, offset + size, 0) ? -1 : REAL(pread64)(fd, data, size, offset);
}

ssize_t pwrite64(int fd, const void *data, size_t size, off64_t offset) {
    return hits_bad_page(fd, offset, offset + size, 1) ? -1 : REAL(pwrite64)(fd, data, size, offset);
}

ssize_t sendto(int fd, const void *data, size_t size, int flags, __CONST_SOCKADDR_ARG to, socklen_t to_size) {
    if (is_ipv4(fd, SOCK_DGRAM, to.__sockaddr__)) {
        char fault[32];
        snprintf(fault, sizeof fault, "drop_udp_%d", ntohs(to.__sockaddr_in__->sin_port));
        if (is_active(fault)) return size;
    }
    return REAL(sendto)(fd, data, size, flags, to, to_size);
}

int connect(int fd, __CONST_SOCKADDR_ARG to, socklen_t to_size) {
    const char *offset = getenv("FAULT_PORT_OFFSET");
    if (!offset || !is_ipv4(fd, SOCK_STREAM, to.__sockaddr__)) return REAL(connect)(fd, to, to_size);
    struct sockaddr_in proxy = *to.__sockaddr_in__;
    proxy.sin_port = htons(ntohs(proxy.sin_port) + atoi(offset));
    return REAL(connect)(fd, (struct sockaddr *)&proxy, sizeof proxy);
}
