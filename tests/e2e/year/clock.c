// Extends wallclock.c to shift time(), which TLS clients use to validate certificates.

#include "../../support/wallclock.c"

time_t time(time_t *result) {
  struct timespec now;
  clock_gettime(CLOCK_REALTIME, &now);
  if (result) *result = now.tv_sec;
  return now.tv_sec;
}
