// An LD_PRELOAD library that shifts the wall clock of a process.
//
// The file named by BENCH_CLOCK contains a 64-bit number of nanoseconds, which is added to
// clock_gettime(CLOCK_REALTIME). All processes map that file, so they see a change simultaneously.
// Monotonic clocks are not shifted. Neither is gettimeofday, because RocksDB uses it to compute
// deadlines that the kernel compares with the real time.
//
// libfaketime does not work here: it calls dlerror before main. dlerror frees memory, and
// tallykeep's statically linked allocator is not ready for that yet.

#define _GNU_SOURCE
#include <fcntl.h>
#include <stdatomic.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static const int64_t NANOS_PER_S = 1000000000;
static _Atomic int64_t none;
static _Atomic int64_t *shift_ns = &none;

__attribute__((constructor)) static void map_shift(void) {
  const char *path = getenv("BENCH_CLOCK");
  int file = path ? open(path, O_RDONLY | O_CLOEXEC) : -1;
  void *map = file < 0 ? MAP_FAILED : mmap(NULL, sizeof none, PROT_READ, MAP_SHARED, file, 0);
  // Silently using the real clock would invalidate the test.
  if (map == MAP_FAILED) abort();
  close(file);
  shift_ns = map;
}

int clock_gettime(clockid_t clock, struct timespec *now) {
  int failed = (int)syscall(SYS_clock_gettime, clock, now);
  if (failed == 0 && clock == CLOCK_REALTIME) {
    int64_t shifted = now->tv_sec * NANOS_PER_S + now->tv_nsec + atomic_load(shift_ns);
    now->tv_sec = shifted / NANOS_PER_S;
    now->tv_nsec = shifted % NANOS_PER_S;
  }
  return failed;
}
