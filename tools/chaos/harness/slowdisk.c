// An LD_PRELOAD library that simulates a slow disk.
//
// CHAOS_DISK names a file that contains a delay in nanoseconds, as a 64-bit integer that may change
// at any time. Every fsync and fdatasync first sleeps for that delay. Plain writes are not delayed.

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
static _Atomic int64_t no_delay;
static _Atomic int64_t *delay_ns = &no_delay;

__attribute__((constructor)) static void map_delay(void) {
  const char *path = getenv("CHAOS_DISK");
  int file = path ? open(path, O_RDONLY | O_CLOEXEC) : -1;
  void *map = file < 0 ? MAP_FAILED : mmap(NULL, sizeof no_delay, PROT_READ, MAP_SHARED, file, 0);
  // Abort, because without the delay the test would pass without testing anything.
  if (map == MAP_FAILED) abort();
  close(file);
  delay_ns = map;
}

static void wait(void) {
  int64_t delay = atomic_load(delay_ns);
  if (delay <= 0) return;
  struct timespec remaining = {delay / NANOS_PER_S, delay % NANOS_PER_S};
  while (nanosleep(&remaining, &remaining) != 0) {
  }
}

int fsync(int file) {
  wait();
  return (int)syscall(SYS_fsync, file);
}

int fdatasync(int file) {
  wait();
  return (int)syscall(SYS_fdatasync, file);
}
