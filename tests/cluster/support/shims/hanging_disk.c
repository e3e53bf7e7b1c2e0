// A disk on which no sync ends while the file that HANGS_WHILE names exists.

#define _GNU_SOURCE
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

#define POLL_US 10000

int fdatasync(int file) {
  while (access(getenv("HANGS_WHILE"), F_OK) == 0) usleep(POLL_US);
  return syscall(SYS_fdatasync, file);
}
