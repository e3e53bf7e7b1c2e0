/**
 * Parses a `Retry-After` header (RFC 9110, 10.2.3), which contains seconds or a date. Returns the delay in
 * milliseconds, or undefined if the header is missing or malformed.
 */
export function retryAfterMs(value: string | null, nowMs: number): number | undefined {
  if (value === null) return undefined;
  if (/^\d{1,9}$/.test(value.trim())) return Number(value) * 1000;
  // `Date.parse` would also accept "1.5" as a date.
  const date = /^[A-Z][a-z]{2}/.test(value) ? Date.parse(value) : NaN;
  return Number.isNaN(date) ? undefined : Math.max(0, date - nowMs);
}
