/** Derives a run's episodes (independent call sequences) from a seed, so that the run can be reproduced. */

import { auditEpisodes } from "./episodes-audit.js";
import { limiterEpisodes } from "./episodes-limiter.js";
import { objectEpisodes } from "./episodes-objects.js";
import { Random } from "./random.js";

const EPISODES = { ...limiterEpisodes, ...auditEpisodes, ...objectEpisodes };
const NAMES = Object.keys(EPISODES);
/**
 * Each kind of episode (call sequence) first runs once. Further episodes are picked at random with these weights.
 * Unlisted kinds have a weight of 1, because they mostly send fixed input, and repeating them adds little coverage.
 */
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
 * Returns a function that generates unique names containing `suffix`. Each attempt at an episode has its own suffix, so
 * it never sees the Durable Objects of another attempt.
 */
function names(suffix) {
  let count = 0;
  return (prefix) => `${prefix}:${suffix}-${++count}`;
}
