/** Derives a run's episodes (independent call sequences) from a seed, so that the run can be reproduced. */

import { auditEpisodes } from "./episodes-audit.js";
import { limiterEpisodes } from "./episodes-limiter.js";
import { objectEpisodes } from "./episodes-objects.js";
import { Random } from "./random.js";

const EPISODES = { ...limiterEpisodes, ...auditEpisodes, ...objectEpisodes };
const NAMES = Object.keys(EPISODES);
/**
 * The relative frequency of each episode after all have run once. The default is 1, because repeating invalid input
 * adds little coverage.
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

/** Returns episode `index` of the run with this seed, as `{ title, play(run, attempt) }`. */
export function episode(seed, index) {
  const title = index < NAMES.length ? NAMES[index] : new Random(seed, index).pick(WEIGHTED_NAMES);
  const play = (run, attempt) => {
    const random = new Random(seed, index);
    random.next();
    const name = names(`${seed}-${index}-${attempt}`);
    return EPISODES[title]({ random, run, name });
  };
  return { title, play };
}

/** Returns a generator of names that are unique to one attempt at an episode. */
function names(suffix) {
  let count = 0;
  return (prefix) => `${prefix}:${suffix}-${++count}`;
}
