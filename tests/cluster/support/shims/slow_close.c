// A process whose files close slowly, and which takes long to end after its last destructor.
//
// RocksDB unlocks a file when a database is closed, and locks a global mutex for it. That mutex has a destructor.

#define _GNU_SOURCE
#include <fcntl.h>
#include <stdarg.h>
#include <sys/syscall.h>
#include <unistd.h>

// For each of a node's two databases. The process ends meanwhile.
#define CLOSE_US 1000000
// Longer than both need, so that the second one is closed after the global mutex has been destroyed.
#define END_US 3000000

int fcntl64(int file, int command, ...) {
  va_list arguments;
  va_start(arguments, command);
  void *argument = va_arg(arguments, void *);
  va_end(arguments);
  if (command == F_SETLK && ((struct flock *)argument)->l_type == F_UNLCK) usleep(CLOSE_US);
  return syscall(SYS_fcntl, file, command, argument);
}

int fcntl(int, int, ...) __attribute__((alias("fcntl64")));

__attribute__((destructor)) static void end(void) { usleep(END_US); }
