// Simulates a hung disk: fdatasync blocks as long as the file named by HANGS_WHILE exists.

#define _GNU_SOURCE
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

#define POLL_US 10000

int fdatasync(int file) {
  while (access(getenv("HANGS_WHILE"), F_OK) == 0) usleep(POLL_US);
  return syscall(SYS_fdatasync, file);
}
