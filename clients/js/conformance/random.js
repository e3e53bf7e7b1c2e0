/** A seeded pseudorandom number generator. */

export class Random {
  #state;

  /** Generators that differ in `seed` or `stream` produce independent sequences. */
  constructor(seed, stream = 0) {
    this.#state = (Math.imul(seed, 0x9e3779b1) ^ Math.imul(stream + 1, 0x85ebca6b)) >>> 0;
  }

  /** Returns an integer from 0 to 2^32-1, using mulberry32. */
  next() {
    this.#state = (this.#state + 0x6d2b79f5) >>> 0;
    let t = this.#state;
    t = Math.imul(t ^ (t >>> 15), t | 1);
    t ^= t + Math.imul(t ^ (t >>> 7), t | 61);
    return (t ^ (t >>> 14)) >>> 0;
  }

  /** Returns an integer from `min` to `max`, inclusive. */
  int(min, max) {
    return min + Math.floor((this.next() / 2 ** 32) * (max - min + 1));
  }

  chance(probability) {
    return this.next() / 2 ** 32 < probability;
  }

  pick(list) {
    return list[this.int(0, list.length - 1)];
  }
}
