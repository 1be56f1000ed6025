// Preloaded into a node on x86-64, so that its clocks can miss a pause as those of a virtual machine do.
//
// The file MISSED_NS holds two numbers: how far the monotonic clocks are behind, and how far the wall clock is. libfaketime cannot do
// this, because the node reads its monotonic clock from the vDSO. So the process's own copy of that function jumps here instead.

#include <dlfcn.h>
#include <fcntl.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#define SECOND_NS 1000000000L

static volatile long *missed_ns;

static int read_clock(clockid_t clock, struct timespec *time) {
    int result = syscall(SYS_clock_gettime, clock, time);
    int is_wall = clock == CLOCK_REALTIME;
    if (is_wall || clock == CLOCK_MONOTONIC || clock == CLOCK_BOOTTIME) {
        long ns = time->tv_sec * SECOND_NS + time->tv_nsec - missed_ns[is_wall];
        time->tv_sec = ns / SECOND_NS;
        time->tv_nsec = ns % SECOND_NS;
    }
    return result;
}

__attribute__((constructor)) static void redirect_clocks(void) {
    missed_ns = mmap(NULL, 2 * sizeof(long), PROT_READ, MAP_SHARED, open(getenv("MISSED_NS"), O_RDONLY | O_CLOEXEC), 0);
    // movabs rax, read_clock; jmp rax
    unsigned char jump[12] = {0x48, 0xb8, [10] = 0xff, 0xe0};
    void *target = read_clock;
    memcpy(jump + 2, &target, sizeof target);
    void *entry = dlsym(dlopen("linux-vdso.so.1", RTLD_LAZY | RTLD_NOLOAD), "__vdso_clock_gettime");
    int memory = open("/proc/self/mem", O_RDWR);
    if (missed_ns == MAP_FAILED || pwrite(memory, jump, sizeof jump, (off_t)entry) != sizeof jump) {
        abort();
    }
    close(memory);
}
