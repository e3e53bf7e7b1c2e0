// An LD_PRELOAD library that kills the process at a chosen step of its disk I/O, and records the
// information that is needed to simulate a power failure at that moment.
//
// A step is a libc call that modifies or syncs a file or a directory below CRASH_DIR. Its label is
// the operation and the relative path, with every number replaced by N: "write log/N.log".
//
//   CRASH_DIR    The watched directory, as an absolute path without symbolic links.
//   CRASH_STEPS  A file to which the label of each step is appended before the step runs.
//   CRASH_AT     The crash point. "before 3 rename state/CURRENT_STATE.next" kills the process
//                before the third step with that label. "after" kills it after the step, and
//                "during" kills it when half of the bytes have been written.
//   CRASH_UNDO   A directory outside CRASH_DIR, on the same file system. It receives an undo log
//                named "journal", and a hard link to each removed file. power.rs reads both.
//
// Modifications are serialized, so that the journal lists them in order. Syncs still run
// concurrently with them. sync_file_range is not a step, because it does not guarantee durability.
// A wrapper looks at its path again once it has the lock, because another thread may have changed it:
// two of RocksDB's threads can remove the same obsolete OPTIONS file.
// RocksDB's info logs (LOG and LOG.old.*) are ignored, because recovery does not read them.
//
// The wrappers make system calls directly instead of looking up the libc functions, because dlsym
// may allocate before the program's allocator is initialized.

#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <pthread.h>
#include <signal.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

enum when { NEVER, BEFORE, DURING, AFTER };

// The type of a journal record. The values must match those in power.rs.
enum kind { DATA = 1, SYNC = 2, ADDED = 3, REMOVED = 4, RENAMED = 5 };

// The header of a journal record. It is followed by `name_bytes` of names and `data_bytes` of data.
struct record {
  uint64_t kind;
  uint64_t inode;   // The inode of the affected file or directory.
  uint64_t parent;  // The inode of the directory that contains the name.
  uint64_t other;   // RENAMED: the new parent's inode. REMOVED, ADDED: 1 for a directory.
  uint64_t offset;  // DATA: the offset of the old bytes. SYNC: the number of records covered.
  uint64_t size;    // DATA: the file's old size. REMOVED: the hard link's name in CRASH_UNDO.
  uint64_t name_bytes;
  uint64_t data_bytes;
};

static char root[PATH_MAX];
static size_t root_bytes;
static char undo[PATH_MAX];
static int steps = -1, journal = -1;
static enum when when = NEVER;
static long steps_left;
static char crash_label[PATH_MAX];
static uint64_t records, links;
static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;

// --- step counting -----------------------------------------------------------------------------

static void crash(void) {
  syscall(SYS_kill, getpid(), SIGKILL);
  for (;;) pause();
}

// Aborts if the shim itself fails, because a test that misses steps could pass by mistake.
static void require(int condition) {
  if (!condition) abort();
}

static int append_to(const char *path) {
  int file = syscall(SYS_openat, AT_FDCWD, path, O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0600);
  require(file >= 0);
  return file;
}

__attribute__((constructor)) static void set_up(void) {
  const char *value = getenv("CRASH_DIR");
  require(value && strlen(value) < sizeof root);
  strcpy(root, value);
  if ((value = getenv("CRASH_STEPS"))) steps = append_to(value);
  if ((value = getenv("CRASH_UNDO"))) {
    char path[PATH_MAX];
    require(snprintf(undo, sizeof undo, "%s", value) < PATH_MAX - 64);
    snprintf(path, sizeof path, "%s/journal", value);
    journal = append_to(path);
  }
  if ((value = getenv("CRASH_AT"))) {
    char name[8];
    int read = 0;
    require(sscanf(value, "%7s %ld %n", name, &steps_left, &read) == 2 && read > 0);
    require(strlen(value + read) < sizeof crash_label);
    strcpy(crash_label, value + read);
    if (!strcmp(name, "before")) when = BEFORE;
    if (!strcmp(name, "during")) when = DURING;
    if (!strcmp(name, "after")) when = AFTER;
    require(when != NEVER);
  }
  // A non-zero `root_bytes` enables the wrappers, so set it only after everything else is ready.
  root_bytes = strlen(root);
}

// Acquires the lock and counts a step. Returns when to crash: DURING or AFTER this step, or NEVER
// if the step is not the crash point. For BEFORE, this function kills the process itself.
static enum when begin_step(const char *call, const char *path) {
  char label[PATH_MAX + 32];
  size_t bytes = snprintf(label, sizeof label, "%s ", call);
  for (const char *from = path; *from && bytes < sizeof label - 2;) {
    int is_digit = *from >= '0' && *from <= '9';
    label[bytes++] = is_digit ? 'N' : *from++;
    while (is_digit && *from >= '0' && *from <= '9') from++;
  }
  label[bytes] = 0;
  pthread_mutex_lock(&lock);
  int is_crash_point = when != NEVER && !strcmp(label, crash_label) && --steps_left == 0;
  enum when timing = is_crash_point ? when : NEVER;
  label[bytes] = '\n';
  if (steps >= 0) require(syscall(SYS_write, steps, label, bytes + 1) == (long)bytes + 1);
  if (timing == BEFORE) crash();
  return timing;
}

// Kills the process if this step is the crash point. Otherwise releases the lock and returns
// `result`.
static long end_step(enum when timing, long result) {
  int error = errno;
  // DURING and AFTER both crash here. For DURING, the caller has written only half of the bytes.
  if (timing != NEVER) crash();
  pthread_mutex_unlock(&lock);
  errno = error;
  return result;
}

// --- path resolution ---------------------------------------------------------------------------

static long read_link(const char *link, char *target) {
  long bytes = syscall(SYS_readlinkat, AT_FDCWD, link, target, PATH_MAX - 1);
  if (bytes >= 0) target[bytes] = 0;
  return bytes;
}

// Returns the path relative to the watched directory. Returns NULL for paths outside that
// directory, and for RocksDB's info logs.
static const char *watched_path(const char *absolute) {
  if (!root_bytes || strncmp(absolute, root, root_bytes) || absolute[root_bytes] != '/') return 0;
  const char *path = absolute + root_bytes;
  while (*path == '/') path++;
  const char *name = strrchr(path, '/');
  name = name ? name + 1 : path;
  return !*path || !strcmp(name, "LOG") || !strncmp(name, "LOG.", 4) ? 0 : path;
}

static const char *watched_path_at(int at, const char *path, char *absolute) {
  if (!root_bytes) return 0;
  absolute[0] = 0;
  if (path[0] != '/') {
    char link[64];
    snprintf(link, sizeof link, at == AT_FDCWD ? "/proc/self/cwd" : "/proc/self/fd/%d", at);
    if (read_link(link, absolute) < 0) return 0;
  }
  size_t bytes = strlen(absolute);
  int length = snprintf(absolute + bytes, PATH_MAX - bytes, bytes ? "/%s" : "%s", path);
  if (length >= PATH_MAX - (int)bytes) return 0;
  for (bytes = strlen(absolute); bytes > 1 && absolute[bytes - 1] == '/';) absolute[--bytes] = 0;
  return watched_path(absolute);
}

static const char *watched_path_of(int file, char *absolute) {
  char link[64];
  snprintf(link, sizeof link, "/proc/self/fd/%d", file);
  if (!root_bytes || read_link(link, absolute) < 0) return 0;
  // Ignore unlinked files, because they cannot affect recovery. /proc marks them with " (deleted)".
  const char *deleted = strstr(absolute, " (deleted)");
  // Watch the root directory itself too, under the name ".", so that its syncs are recorded.
  if (!strcmp(absolute, root)) return ".";
  return deleted ? 0 : watched_path(absolute);
}

static int stat_path(const char *path, struct stat *info) {
  return syscall(SYS_newfstatat, AT_FDCWD, path, info, AT_SYMLINK_NOFOLLOW) == 0;
}

// --- the journal -------------------------------------------------------------------------------

static void append_record(struct record record, const char *name, const char *next,
                          const void *data) {
  char names[2 * NAME_MAX + 2];
  record.name_bytes = snprintf(names, sizeof names, next ? "%s/%s" : "%s", name ? name : "", next);
  require(record.name_bytes < sizeof names);
  struct iovec parts[] = {{&record, sizeof record},
                          {names, record.name_bytes},
                          {(void *)data, record.data_bytes}};
  long bytes = sizeof record + record.name_bytes + record.data_bytes;
  require(syscall(SYS_writev, journal, parts, 3) == bytes);
  records++;
}

// Returns the last component of a path, and stores the inode of its directory in `parent`.
static const char *split_path(const char *absolute, uint64_t *parent) {
  char path[PATH_MAX];
  const char *name = strrchr(absolute, '/') + 1;
  snprintf(path, sizeof path, "%.*s", (int)(name - absolute), absolute);
  struct stat info;
  require(stat_path(path, &info));
  *parent = info.st_ino;
  return name;
}

// Records the file's size and the bytes that a write is about to replace.
static void record_old_bytes(int file, int64_t offset, int64_t bytes) {
  if (journal < 0) return;
  char path[64];
  struct stat info;
  require(syscall(SYS_fstat, file, &info) == 0);
  if (offset < 0) offset = info.st_size;
  // Bytes beyond the current end need no copy, because restoring the size removes them.
  int64_t until = offset + bytes < info.st_size ? offset + bytes : info.st_size;
  struct record record = {.kind = DATA, .inode = info.st_ino, .offset = offset,
                          .size = info.st_size};
  void *old = NULL;
  if (until > offset) {
    record.data_bytes = until - offset;
    require((old = malloc(record.data_bytes)) != NULL);
    // Reopen the file, because the program's descriptor may be write-only.
    snprintf(path, sizeof path, "/proc/self/fd/%d", file);
    int reader = syscall(SYS_openat, AT_FDCWD, path, O_RDONLY | O_CLOEXEC);
    require(reader >= 0);
    for (uint64_t done = 0; done < record.data_bytes;) {
      long read = syscall(SYS_pread64, reader, (char *)old + done, record.data_bytes - done,
                          offset + done);
      require(read > 0);
      done += read;
    }
    syscall(SYS_close, reader);
  }
  append_record(record, NULL, NULL, old);
  free(old);
}

// Records a directory entry that has just been created.
static void record_added(const char *absolute) {
  if (journal < 0) return;
  struct stat info;
  require(stat_path(absolute, &info));
  struct record record = {.kind = ADDED, .inode = info.st_ino, .other = S_ISDIR(info.st_mode)};
  const char *name = split_path(absolute, &record.parent);
  append_record(record, name, NULL, NULL);
}

// Records the removal of a directory entry. For a file, call this before the removal, so that a
// hard link can preserve the file. For a directory, call this only after a successful removal,
// because the record tells power.rs that the inode is free for reuse.
static void record_removed(const char *absolute, struct stat info) {
  if (journal < 0) return;
  struct record record = {.kind = REMOVED, .inode = info.st_ino, .other = S_ISDIR(info.st_mode)};
  const char *name = split_path(absolute, &record.parent);
  if (!record.other) {
    char kept[PATH_MAX + 32];
    record.size = links++;
    snprintf(kept, sizeof kept, "%s/%llu", undo, (unsigned long long)record.size);
    require(syscall(SYS_linkat, AT_FDCWD, absolute, AT_FDCWD, kept, 0) == 0);
  }
  append_record(record, name, NULL, NULL);
}

// --- libc wrappers -----------------------------------------------------------------------------

static int open_at(int at, const char *path, int flags, mode_t mode) {
  char absolute[PATH_MAX];
  struct stat info;
  int may_change = flags & (O_CREAT | O_TRUNC) && watched_path_at(at, path, absolute);
  int exists = may_change && stat_path(absolute, &info);
  if (!may_change || (exists && !(flags & O_TRUNC && info.st_size)))
    return syscall(SYS_openat, at, path, flags, mode);
  enum when timing = begin_step(exists ? "truncate" : "create", watched_path(absolute));
  exists = stat_path(absolute, &info);
  if (exists) {
    int file = syscall(SYS_openat, at, path, O_RDONLY | O_CLOEXEC);
    require(file >= 0);
    record_old_bytes(file, 0, info.st_size);
    syscall(SYS_close, file);
  }
  int file = syscall(SYS_openat, at, path, flags, mode);
  if (file >= 0 && !exists) record_added(absolute);
  return end_step(timing, file);
}

#define OPEN(name, at, ...)                         \
  int name(__VA_ARGS__, int flags, ...) {           \
    va_list args;                                   \
    va_start(args, flags);                          \
    mode_t mode = flags & O_CREAT ? va_arg(args, mode_t) : 0; \
    va_end(args);                                   \
    return open_at(at, path, flags, mode);          \
  }

OPEN(open, AT_FDCWD, const char *path)
OPEN(open64, AT_FDCWD, const char *path)
OPEN(openat, at, int at, const char *path)
OPEN(openat64, at, int at, const char *path)

// Writes `bytes` bytes at `offset`, or at the file's current position if `offset` is negative.
static ssize_t write_at(const char *call, int file, const void *from, size_t bytes, off_t offset) {
  char absolute[PATH_MAX];
  const char *path = watched_path_of(file, absolute);
  enum when timing = NEVER;
  if (path) {
    timing = begin_step(call, path);
    int appends = syscall(SYS_fcntl, file, F_GETFL) & O_APPEND;
    off_t start = offset < 0 && !appends ? syscall(SYS_lseek, file, 0, SEEK_CUR) : offset;
    record_old_bytes(file, start, bytes);
    if (timing == DURING) bytes /= 2;
  }
  long done = offset < 0 ? syscall(SYS_write, file, from, bytes)
                         : syscall(SYS_pwrite64, file, from, bytes, offset);
  return path ? end_step(timing, done) : done;
}

ssize_t write(int file, const void *from, size_t bytes) {
  return write_at("write", file, from, bytes, -1);
}

ssize_t pwrite(int file, const void *from, size_t bytes, off_t offset) {
  return write_at("write", file, from, bytes, offset);
}

ssize_t pwrite64(int file, const void *from, size_t bytes, off_t offset) {
  return write_at("write", file, from, bytes, offset);
}

// For a watched file, writes only the first non-empty buffer, so that `write_at` can be reused.
// That is valid, because POSIX allows short writes.
ssize_t writev(int file, const struct iovec *parts, int count) {
  char absolute[PATH_MAX];
  if (!watched_path_of(file, absolute)) return syscall(SYS_writev, file, parts, count);
  while (count > 1 && !parts->iov_len) parts++, count--;
  return count > 0 ? write_at("write", file, parts->iov_base, parts->iov_len, -1) : 0;
}

ssize_t pwritev(int file, const struct iovec *parts, int count, off_t offset) {
  char absolute[PATH_MAX];
  if (!watched_path_of(file, absolute)) return syscall(SYS_pwritev, file, parts, count, offset, 0);
  while (count > 1 && !parts->iov_len) parts++, count--;
  return count > 0 ? write_at("write", file, parts->iov_base, parts->iov_len, offset) : 0;
}

ssize_t pwritev64(int file, const struct iovec *parts, int count, off_t offset) {
  return pwritev(file, parts, count, offset);
}

// Begins a step for copy_file_range or sendfile, and journals the copy as a write to `to`. Reduces
// `*bytes` to the number of bytes that the caller must copy.
static enum when begin_copy(int from, int64_t at, int to, int64_t offset, size_t *bytes) {
  char absolute[PATH_MAX];
  struct stat info;
  const char *path = watched_path_of(to, absolute);
  if (!path) return NEVER;
  require(syscall(SYS_fstat, from, &info) == 0);
  if (at < 0) at = syscall(SYS_lseek, from, 0, SEEK_CUR);
  int64_t rest = info.st_size > at ? info.st_size - at : 0;
  if (!rest) return NEVER;
  if ((int64_t)*bytes > rest) *bytes = rest;
  enum when timing = begin_step("copy", path);
  record_old_bytes(to, offset < 0 ? syscall(SYS_lseek, to, 0, SEEK_CUR) : offset, *bytes);
  if (timing == DURING) *bytes /= 2;
  // Return -1 to tell `end_copy` to release the lock without crashing. NEVER is reserved for
  // unwatched files, for which no lock is taken.
  return timing == NEVER ? (enum when)-1 : timing;
}

static long end_copy(enum when timing, long done) {
  return timing == NEVER ? done : end_step(timing == (enum when)-1 ? NEVER : timing, done);
}

ssize_t copy_file_range(int from, off64_t *at, int to, off64_t *offset, size_t bytes,
                        unsigned int flags) {
  enum when timing = begin_copy(from, at ? *at : -1, to, offset ? *offset : -1, &bytes);
  return end_copy(timing, syscall(SYS_copy_file_range, from, at, to, offset, bytes, flags));
}

ssize_t sendfile64(int to, int from, off64_t *at, size_t bytes) {
  enum when timing = begin_copy(from, at ? *at : -1, to, -1, &bytes);
  return end_copy(timing, syscall(SYS_sendfile, to, from, at, bytes));
}

static int sync_file(const char *call, long number, int file) {
  char absolute[PATH_MAX];
  struct stat info;
  const char *path = watched_path_of(file, absolute);
  if (!path) return syscall(number, file);
  enum when timing = begin_step(call, path);
  // Only the changes that are already in the journal count as durable after this sync, because a
  // sync may miss concurrent writes.
  struct record record = {.kind = SYNC, .offset = records};
  pthread_mutex_unlock(&lock);
  int failed = syscall(number, file);
  int error = errno;
  pthread_mutex_lock(&lock);
  if (!failed && journal >= 0) {
    require(syscall(SYS_fstat, file, &info) == 0);
    record.inode = info.st_ino;
    append_record(record, NULL, NULL, NULL);
  }
  errno = error;
  return end_step(timing, failed);
}

int fsync(int file) { return sync_file("sync", SYS_fsync, file); }
int fdatasync(int file) { return sync_file("sync", SYS_fdatasync, file); }

int ftruncate(int file, off_t size) {
  char absolute[PATH_MAX];
  struct stat info;
  const char *path = watched_path_of(file, absolute);
  if (!path || syscall(SYS_fstat, file, &info) || info.st_size == size)
    return syscall(SYS_ftruncate, file, size);
  enum when timing = begin_step("truncate", path);
  int64_t from = size < info.st_size ? size : info.st_size;
  record_old_bytes(file, from, info.st_size - from);
  return end_step(timing, syscall(SYS_ftruncate, file, size));
}

int ftruncate64(int file, off_t size) { return ftruncate(file, size); }

int truncate(const char *path, off_t size) {
  int file = syscall(SYS_openat, AT_FDCWD, path, O_WRONLY | O_CLOEXEC);
  if (file < 0) return file;
  int failed = ftruncate(file, size);
  syscall(SYS_close, file);
  return failed;
}

int truncate64(const char *path, off_t size) { return truncate(path, size); }

int fallocate(int file, int mode, off_t offset, off_t bytes) {
  char absolute[PATH_MAX];
  const char *path = watched_path_of(file, absolute);
  if (!path) return syscall(SYS_fallocate, file, mode, offset, bytes);
  enum when timing = begin_step("allocate", path);
  // This call can change only the file's size, so no old bytes need to be saved.
  record_old_bytes(file, -1, 0);
  return end_step(timing, syscall(SYS_fallocate, file, mode, offset, bytes));
}

int fallocate64(int file, int mode, off_t offset, off_t bytes) {
  return fallocate(file, mode, offset, bytes);
}

int posix_fallocate(int file, off_t offset, off_t bytes) {
  return fallocate(file, 0, offset, bytes) ? errno : 0;
}

int posix_fallocate64(int file, off_t offset, off_t bytes) {
  return posix_fallocate(file, offset, bytes);
}

int renameat2(int at, const char *path, int to_at, const char *to, unsigned int flags) {
  char absolute[PATH_MAX], next[PATH_MAX];
  struct stat info, replaced;
  const char *old = watched_path_at(at, path, absolute), *new = watched_path_at(to_at, to, next);
  // The journal cannot represent a rename into or out of the watched directory.
  require(!old == !new);
  if (!old || !stat_path(absolute, &info))
    return syscall(SYS_renameat2, at, path, to_at, to, flags);
  // A rename is labelled with its destination.
  enum when timing = begin_step("rename", new);
  if (stat_path(absolute, &info) && stat_path(next, &replaced)) record_removed(next, replaced);
  int failed = syscall(SYS_renameat2, at, path, to_at, to, flags);
  if (!failed && journal >= 0) {
    struct record record = {.kind = RENAMED, .inode = info.st_ino};
    const char *name = split_path(absolute, &record.parent);
    const char *new_name = split_path(next, &record.other);
    append_record(record, name, new_name, NULL);
  }
  return end_step(timing, failed);
}

int renameat(int at, const char *path, int to_at, const char *to) {
  return renameat2(at, path, to_at, to, 0);
}

int rename(const char *path, const char *to) {
  return renameat2(AT_FDCWD, path, AT_FDCWD, to, 0);
}

int unlinkat(int at, const char *path, int flags) {
  char absolute[PATH_MAX];
  struct stat info;
  const char *name = watched_path_at(at, path, absolute);
  // If the path is missing or has the wrong type, the call will fail, so it is not a step. Some
  // programs deliberately unlink a path to find out whether it is a directory.
  if (!name || !stat_path(absolute, &info) || !(flags & AT_REMOVEDIR) != !S_ISDIR(info.st_mode))
    return syscall(SYS_unlinkat, at, path, flags);
  enum when timing = begin_step("remove", name);
  if (stat_path(absolute, &info) && !S_ISDIR(info.st_mode)) record_removed(absolute, info);
  int failed = syscall(SYS_unlinkat, at, path, flags);
  if (!failed && S_ISDIR(info.st_mode)) record_removed(absolute, info);
  return end_step(timing, failed);
}

int unlink(const char *path) { return unlinkat(AT_FDCWD, path, 0); }
int rmdir(const char *path) { return unlinkat(AT_FDCWD, path, AT_REMOVEDIR); }

static int end_adding_step(enum when timing, int failed, const char *absolute) {
  if (!failed) record_added(absolute);
  return end_step(timing, failed);
}

int mkdirat(int at, const char *path, mode_t mode) {
  char absolute[PATH_MAX];
  struct stat info;
  const char *name = watched_path_at(at, path, absolute);
  if (!name || stat_path(absolute, &info)) return syscall(SYS_mkdirat, at, path, mode);
  enum when timing = begin_step("mkdir", name);
  return end_adding_step(timing, syscall(SYS_mkdirat, at, path, mode), absolute);
}

int mkdir(const char *path, mode_t mode) { return mkdirat(AT_FDCWD, path, mode); }

int linkat(int at, const char *path, int to_at, const char *to, int flags) {
  char absolute[PATH_MAX];
  const char *name = watched_path_at(to_at, to, absolute);
  if (!name) return syscall(SYS_linkat, at, path, to_at, to, flags);
  enum when timing = begin_step("link", name);
  return end_adding_step(timing, syscall(SYS_linkat, at, path, to_at, to, flags), absolute);
}

int link(const char *path, const char *to) { return linkat(AT_FDCWD, path, AT_FDCWD, to, 0); }
