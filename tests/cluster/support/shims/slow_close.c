// Provokes a crash in a node that exits without waiting for its databases to close.
//
// When RocksDB closes a database, it releases a file lock while holding a global mutex. A static
// destructor destroys that mutex at exit. This library delays both the unlocking and the end of the
// process, so that a database that is still closing uses the destroyed mutex.

#define _GNU_SOURCE
#include <fcntl.h>
#include <stdarg.h>
#include <sys/syscall.h>
#include <unistd.h>

// The delay added each time a database closes. A node has two databases.
#define CLOSE_DELAY_US 1000000
// How long the process stays alive after its static destructors have run. This is more than twice
// CLOSE_DELAY_US, so that both databases have time to close.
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
