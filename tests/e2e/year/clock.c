// The shifted wall clock of wallclock.c, for TLS clients too: they check certificates by time().

#include "../../tools/compare/wallclock.c"

time_t time(time_t *result) {
  struct timespec now;
  clock_gettime(CLOCK_REALTIME, &now);
  if (result) *result = now.tv_sec;
  return now.tv_sec;
}
