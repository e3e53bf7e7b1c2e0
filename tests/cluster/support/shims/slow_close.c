// Delays the closing of databases, and keeps the process alive after its static destructors have
// run.
//
// RocksDB unlocks a file when a database is closed, and locks a global mutex for it. That mutex has a destructor.

#define _GNU_SOURCE
#include <fcntl.h>
#include <stdarg.h>
#include <sys/syscall.h>
#include <unistd.h>

// The delay for each of a node's two databases. The process begins to exit during this time.
#define CLOSE_DELAY_US 1000000
// This exceeds both delays together, so that the second database is closed after the global mutex
// has been destroyed.
#define EXIT_DELAY_US 3000000

int fcntl64(int file, int command, ...) {
  va_list arguments;
  va_start(arguments, command);
  void *argument = va_arg(arguments, void *);
  va_end(arguments);
  if (command == F_SETLK && ((struct flock *)argument)->l_type == F_UNLCK) usleep(CLOSE_DELAY_US);
  return syscall(SYS_fcntl, file, command, argument);
}

int fcntl(int, int, ...) __attribute__((alias("fcntl64")));

__attribute__((destructor)) static void delay_exit(void) { usleep(EXIT_DELAY_US); }
