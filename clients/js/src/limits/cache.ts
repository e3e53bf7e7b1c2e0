/** The keys and the bound of the fallback's caches. */

/** Maximum number of cached policies and plans, of cached identifiers with terms, and of cached blocks. */
const CACHED_MAX = 10_000;
/** A full cache frees this many entries at once, because each new iterator steps over the deleted entries. */
const EVICTED_MIN = 100;

/** Returns the key of a plan or an identifier. Without a name, it is the key of the type's own policy. */
export function toKey(type: string | undefined, name = ""): string {
  return `${type}\0${name}`;
}

/** Shrinks a cache that has exceeded its bound. */
export function evictOldest(cache: Map<string, unknown>): void {
  if (cache.size <= CACHED_MAX) return;
  for (const key of cache.keys()) {
    cache.delete(key);
    if (cache.size === CACHED_MAX - EVICTED_MIN) break;
  }
}
