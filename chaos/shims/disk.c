/* Injects disk faults into a running process. A control file of 64-bit numbers sets them:
 *   0 methods (1 read, 2 write, 4 sync; 8 spares all files but the store's)   1 percent   2 delay in us   3 errno
 *   4 mistakes left   5 mistake's length   6 belongs to clock.c   7 counts the calls that were hit
 * A mistake overwrites part of a write with zeros. DISK_SHIM_CONTROL names the file, and only files below DISK_SHIM_ROOT
 * are affected.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

enum { READ = 1, WRITE = 2, SYNC = 4, ONLY_STORE = 8 };
static volatile int64_t *control;
static char root[PATH_MAX];

__attribute__((constructor)) static void start(void) {
    const char *name = getenv("DISK_SHIM_CONTROL"), *where = getenv("DISK_SHIM_ROOT");
    int fd = name && where ? open(name, O_RDWR | O_CLOEXEC) : -1;
    if (fd < 0) return;
    void *page = mmap(NULL, 64, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    if (page != MAP_FAILED && strlen(where) < sizeof root) {
        strcpy(root, where);
        control = page;
    }
    close(fd);
}

static int is_ours(int fd) {
    char link[32], path[PATH_MAX];
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t length = readlink(link, path, sizeof path - 1);
    if (length < 0) return 0;
    path[length] = 0;
    if (strncmp(path, root, strlen(root)) != 0) return 0;
    return !(control[0] & ONLY_STORE) || strncmp(path + strlen(root), "/store/", strlen("/store/")) == 0;
}

static int is_hit(int fd, int method) {
    if (!control || !(control[0] & method)) return 0;
    if (!is_ours(fd)) return 0;
    static __thread unsigned seed;
    if (!seed) seed = (unsigned)(uintptr_t)&seed ^ (unsigned)getpid();
    return rand_r(&seed) % 100 < control[1];
}

/* Waits in short steps, so that the end of the fault ends the wait. */
static int inject(int fd, int method) {
    if (!is_hit(fd, method)) return 0;
    __sync_fetch_and_add(&control[7], 1);
    for (int64_t left = control[2]; left > 0 && control[0]; left -= 5000) usleep(left < 5000 ? left : 5000);
    if (control[3] && control[0]) {
        errno = (int)control[3];
        return -1;
    }
    return 0;
}

static const void *corrupted(int fd, const void *data, size_t size, void **made) {
    if (!control || control[4] <= 0 || size < 16 || !is_hit(fd, WRITE) || !(*made = malloc(size))) return data;
    __sync_fetch_and_sub(&control[4], 1);
    memcpy(*made, data, size);
    size_t length = (size_t)control[5] < size / 2 ? (size_t)control[5] : size / 2;
    memset((char *)*made + size / 4, 0, length);
    return *made;
}

#define REAL(type, name, ...) \
    static type (*real)(__VA_ARGS__); \
    if (!real) real = (type(*)(__VA_ARGS__))dlsym(RTLD_NEXT, name)

ssize_t write(int fd, const void *data, size_t size) {
    REAL(ssize_t, "write", int, const void *, size_t);
    void *made = NULL;
    if (inject(fd, WRITE)) return -1;
    ssize_t done = real(fd, corrupted(fd, data, size, &made), size);
    free(made);
    return done;
}

ssize_t pwrite64(int fd, const void *data, size_t size, off64_t at) {
    REAL(ssize_t, "pwrite64", int, const void *, size_t, off64_t);
    void *made = NULL;
    if (inject(fd, WRITE)) return -1;
    ssize_t done = real(fd, corrupted(fd, data, size, &made), size, at);
    free(made);
    return done;
}

ssize_t pwrite(int fd, const void *data, size_t size, off_t at) { return pwrite64(fd, data, size, at); }

ssize_t pread64(int fd, void *data, size_t size, off64_t at) {
    REAL(ssize_t, "pread64", int, void *, size_t, off64_t);
    return inject(fd, READ) ? -1 : real(fd, data, size, at);
}

int fsync(int fd) {
    REAL(int, "fsync", int);
    return inject(fd, SYNC) ? -1 : real(fd);
}

int fdatasync(int fd) {
    REAL(int, "fdatasync", int);
    return inject(fd, SYNC) ? -1 : real(fd);
}
