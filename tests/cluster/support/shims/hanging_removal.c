// Simulates the removal of large files: unlinkat blocks as long as the file named by HANGS_WHILE exists. A node calls
// it only to remove a directory with its contents. The line on stderr tells the test that such a removal has begun.

#define _GNU_SOURCE
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

#define POLL_US 10000

int unlinkat(int dir, const char *name, int flags) {
  const char *hangs_while = getenv("HANGS_WHILE");
  // A node removes an empty directory when it starts, which takes no time.
  if (!(flags & AT_REMOVEDIR) && access(hangs_while, F_OK) == 0) {
    fputs("a removal hangs\n", stderr);
    while (access(hangs_while, F_OK) == 0) usleep(POLL_US);
  }
  return syscall(SYS_unlinkat, dir, name, flags);
}
