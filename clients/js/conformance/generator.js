/** Derives a run's episodes (independent call sequences) from a seed, so that the run can be reproduced. */

import { auditEpisodes } from "./episodes-audit.js";
import { limiterEpisodes } from "./episodes-limiter.js";
import { objectEpisodes } from "./episodes-objects.js";
import { Random } from "./random.js";

const EPISODES = { ...limiterEpisodes, ...auditEpisodes, ...objectEpisodes };
const NAMES = Object.keys(EPISODES);
/** How often each kind of episode (call sequence) is picked, relative to the others. The default weight is 1. */
const WEIGHTS = {
  longWindows: 8,
  shortWindows: 6,
  shrinkingWindows: 3,
  growingWindows: 3,
  bursts: 5,
  days: 8,
  ranges: 2,
  csv: 3,
  names: 3,
};
const WEIGHTED_NAMES = NAMES.flatMap((name) => Array(WEIGHTS[name] ?? 1).fill(name));

/** Generates the episode (call sequence) with number `index` from the seed. Returns `{ title, play(run, attempt) }`. */
export function episode(seed, index) {
  const title = index < NAMES.length ? NAMES[index] : new Random(seed, index).pick(WEIGHTED_NAMES);
  const play = (run, attempt) => {
    const random = new Random(seed, index);
    random.next();
    const name = names(`${seed}-${index}-${attempt}`);
    // An episode is retried if a window ends during a call, so each retry uses longer windows.
    return EPISODES[title]({ random, run, name, timeScale: attempt });
  };
  return { title, play };
}

/**
 * Returns a function that generates unique names containing `suffix`. A retried episode gets a new suffix, so that it
 * starts with empty Durable Objects.
 */
function names(suffix) {
  let count = 0;
  return (prefix) => `${prefix}:${suffix}-${++count}`;
}
