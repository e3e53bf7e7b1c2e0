/** The seed of all random tests. It is fixed unless `TEST_SEED` is set, so that default runs are reproducible. */
export const SEED = Number(process.env.TEST_SEED || 1);

if (!Number.isSafeInteger(SEED) || SEED < 0) throw new Error("TEST_SEED must be a decimal integer below 2^53");
