/**
 * Episodes (independent call sequences) that exercise the rate limiter. Each is a function
 * `async ({ random, run, name, timeScale })` that uses its own Durable Objects.
 */

import { check, get, limiter, post, reset } from "./calls.js";

const DAY_MS = 24 * 60 * 60 * 1000;
const WINDOW_MS_MAX = 400 * DAY_MS;
/** Rate limit windows that are too long to end during a test, so that results do not depend on timing. */
const LONG_MS = [60_000, 61_000, 3_600_000, DAY_MS, 30 * DAY_MS, WINDOW_MS_MAX];
const IDENTIFIERS = [
  "user-123",
  "1.2.3.4",
  "::1",
  "ключ",
  "日本語",
  "😀",
  "a b",
  "a/b",
  "a%2Fb",
  '"',
  "\\",
  "é",
  "e\u0301",
  "ratelimit:x",
  "undefined",
  "i".repeat(512),
  "null",
  "__proto__",
  "\u00a0",
  "'; --",
];

const randomIdentifier = (random) => `${random.pick(IDENTIFIERS.slice(0, 15))} ${random.int(0, 9)}`;
const config = (requests, windowMs) => ({ requests, windowMs });

/** Mixes checks, resets and limit changes, using rate limit windows that are too long to end during the test. */
async function longWindows({ random, run, name }) {
  const object = limiter(name("wix"));
  const identifiers = [random.pick(IDENTIFIERS), randomIdentifier(random)];
  let [requests, windowMs] = [random.int(0, 6), random.pick(LONG_MS)];
  for (let step = random.int(10, 40); step > 0; step--) {
    const identifier = random.pick(identifiers);
    if (random.chance(0.15)) requests = random.pick([0, 1, 2, 3, 5, 8, 1_000, Number.MAX_SAFE_INTEGER]);
    if (random.chance(0.15)) windowMs = random.pick(LONG_MS);
    const kind = random.int(0, 9);
    if (kind === 0) await run.call(reset(object, identifier));
    else if (kind === 1) await run.call(unusualCheck(random, object, identifier, requests, windowMs));
    else await run.call(check(object, identifier, requests, windowMs));
  }
}

/**
 * Builds an unusual check that both workerd and tallykeep accept, such as one with extra fields or without
 * `Content-Type`.
 */
function unusualCheck(random, object, identifier, requests, windowMs) {
  const call = check(object, identifier, requests, windowMs);
  const body = JSON.parse(call.body);
  return random.pick([
    {
      ...call,
      body: JSON.stringify({ more: [1, { a: null }], ...body, type: "gamma", config: { ...body.config, comment: 7 } }),
    },
    { ...call, body: JSON.stringify(body, null, 2) },
    { ...call, body: JSON.stringify({ config: { windowMs, requests }, identifier }) },
    { ...call, headers: {} },
    { ...call, headers: { "Content-Type": "text/plain" } },
    { ...call, path: "/check?requests=1&windowMs=1" },
  ]);
}

/** Uses rate limit windows of under a second, and sends checks both before and after each window ends. */
async function shortWindows({ random, run, name, timeScale }) {
  const object = limiter(name("gamma"));
  const identifier = randomIdentifier(random);
  for (let round = random.int(1, 3); round > 0; round--) {
    const requests = random.int(1, 4);
    const windowMs = random.int(250, 500) * timeScale;
    const checks = async (count) => {
      for (let step = count; step > 0; step--) await run.call(check(object, identifier, requests, windowMs));
    };
    await checks(random.int(1, 6));
    await run.waitForWindowEnd(object, identifier, windowMs);
    await checks(random.int(1, 6));
    await run.waitForWindowEnd(object, identifier, windowMs);
    await checks(1);
    // Reset the count, because the next round may raise `windowMs`. workerd and tallykeep treat an existing count
    // differently in that case (see `growingWindows`).
    await run.call(reset(object, identifier));
  }
}

/** Lowers `windowMs` while a rate limit window is in progress, which should make that window end sooner. */
async function shrinkingWindows({ random, run, name, timeScale }) {
  const object = limiter(name("shrink"));
  const identifier = randomIdentifier(random);
  const requests = random.int(2, 4);
  for (let step = 0; step < 3; step++) await run.call(check(object, identifier, requests, 60_000));
  const windowMs = random.int(30, 80) * timeScale;
  await run.waitForWindowEnd(object, identifier, windowMs);
  await run.call(check(object, identifier, requests, windowMs));
  await run.call(check(object, identifier, requests, 60_000));
}

/**
 * Raises `windowMs` after a rate limit window has ended. workerd resumes the old count, whereas tallykeep starts from
 * zero. A reset then makes the two counts equal again.
 */
async function growingWindows({ random, run, name, timeScale }) {
  const object = limiter(name("grow"));
  const identifier = randomIdentifier(random);
  const windowMs = random.int(150, 300) * timeScale;
  for (let step = random.int(1, 3); step > 0; step--) await run.call(check(object, identifier, 5, windowMs));
  await run.waitForWindowEnd(object, identifier, windowMs);
  await run.call(check(object, identifier, random.pick([1, 5]), 60_000));
  await run.call(reset(object, identifier));
  await run.call(check(object, identifier, 5, 60_000));
}

/** Sends bursts of concurrent checks. */
async function bursts({ random, run, name }) {
  const object = limiter(name("burst"));
  const identifier = randomIdentifier(random);
  const requests = random.int(1, 30);
  const windowMs = random.pick(LONG_MS);
  await run.burst(check(object, identifier, requests, windowMs), random.int(10, 40));
  if (random.chance(0.5)) await run.burst(check(object, identifier, requests + 5, windowMs), 12);
  await run.call(check(object, identifier, requests + 5, windowMs));
  await run.call(reset(object, identifier));
  await run.burst(check(object, identifier, 3, windowMs), 8);
}

/**
 * Sends each kind of invalid check and reset. The original Durable Object counts some invalid checks, so the cases use
 * separate identifiers to avoid affecting each other.
 */
async function badInput({ random, run, name }) {
  const object = limiter(name("bad"));
  let identifiers = 0;
  const sendInvalid = (tag, body, path = "/check") =>
    run.call(post(object, path, typeof body === "string" ? body : JSON.stringify(body), { tag }));
  const withConfig = (value) => ({ identifier: `i${++identifiers}`, config: value });
  const raw = (requests, windowMs) =>
    `{"identifier":"i${++identifiers}","config":{"requests":${requests},"windowMs":${windowMs}}}`;

  for (const text of ["", "null", "{", '{"identifier":', "{'a':1}", "\u0000", '{"identifier":"x",}', "NaN"]) {
    await sendInvalid("malformed", text, random.pick(["/check", "/reset"]));
  }
  for (const text of ["[]", "7", '"x"', "true"]) {
    await sendInvalid("malformed", text);
    await sendInvalid("reset of another type", text, "/reset");
  }
  for (const value of [undefined, null]) await sendInvalid("config missing", withConfig(value));
  for (const value of [7, "x", true, [], {}]) await sendInvalid("config of another type", withConfig(value));
  await sendInvalid("requests missing", withConfig({ windowMs: 60_000 }));
  for (const requests of ["-1", "-0", "1.5", "0.5", "1.0", "1e2", "9007199254740992", '"2"', "true", "null", "[]"]) {
    await sendInvalid("requests not an integer", raw(requests, 60_000));
  }
  for (const windowMs of ["0", "-1", "1.5", `${WINDOW_MS_MAX + 1}`, "1e300", "6e4", "null", "true", "[]"]) {
    await sendInvalid("windowMs out of bounds", raw(2, windowMs));
  }
  for (const value of [{ requests: 3 }, config(3, "60000")]) {
    const body = withConfig(value);
    await sendInvalid("windowMs missing", body);
    await run.call(check(object, body.identifier, 3, 60_000, { tag: "after windowMs missing" }));
  }
  await sendInvalid("windowMs missing", withConfig(config("2", "60000")));
  for (const identifier of [
    undefined,
    null,
    7,
    true,
    [],
    {},
    "",
    "i".repeat(513),
    "é".repeat(257),
    "a\nb",
    "a\u0000",
    "a\u007f",
    "a\u0085",
  ]) {
    await sendInvalid("identifier", { identifier, config: config(2, 60_000) });
    await sendInvalid("identifier", { identifier }, "/reset");
  }
  await sendInvalid("identifier lone surrogate", '{"identifier":"a\\ud800","config":{"requests":2,"windowMs":60000}}');
  await sendInvalid("twice", '{"identifier":"t1","identifier":"t2","config":{"requests":2,"windowMs":60000}}');
  await sendInvalid("twice", '{"identifier":"t3","config":{"requests":2,"requests":3,"windowMs":60000}}');
  await sendInvalid("twice", '{"identifier":"t4","identifier":"t5"}', "/reset");
  // Both workerd and tallykeep still serve a valid check afterwards.
  await run.call(check(object, "good", 2, 60_000));
}

/** Sends requests with unsupported methods and unknown paths. */
async function routes({ random, run, name }) {
  const object = limiter(name("routes"));
  const valid = check(object, "r", 5, 60_000);
  for (const path of ["/check", "/reset"]) {
    for (const method of ["GET", "HEAD", "OPTIONS", "PUT", "DELETE", "PATCH"]) {
      await run.call({ object, method, path, tag: "other method" });
    }
    await run.call({
      ...valid,
      check: undefined,
      path,
      method: random.pick(["PUT", "PATCH", "DELETE"]),
      tag: "other method",
    });
  }
  // tallykeep rejected the requests above, but the original Durable Object may have counted one. A reset makes the two
  // counts equal again.
  await run.call(reset(object, "r"));
  for (const path of ["/", "/check/", "/Check", "/%63heck", "//check", "/check/x", "/x", "/check%20"]) {
    await run.call({ ...valid, check: undefined, path, tag: "unknown path" });
    await run.call(get(object, path, { tag: "unknown path" }));
  }
  // These paths belong to `AuditLogger`, so a `RateLimiter` should not serve them.
  for (const path of ["/log", "/query", "/export", "/log/batch"]) {
    for (const method of ["GET", "POST", "PUT"]) await run.call({ object, method, path, tag: "other class" });
  }
  await run.call({ ...valid, path: "/./check" });
  await run.call({ ...valid, path: "/x/../check" });
}

/**
 * Sends checks with idempotency keys. Only tallykeep honours the keys, so its counts diverge from workerd's. Each case
 * therefore starts with a new identifier.
 */
async function keys({ random, run, name }) {
  const object = limiter(name("keys"));
  const keyed = (identifier, key, tag, requests = 5) => {
    const call = check(object, identifier, requests, 60_000, { tag });
    return { ...call, headers: { ...call.headers, "Idempotency-Key": key } };
  };
  const key = `"${name("key")}"`;
  await run.call(keyed("a", key));
  for (let again = random.int(1, 2); again > 0; again--) await run.call(keyed("a", key, "key again"));
  await run.call(keyed("b", key, "key of another call"));
  for (const invalid of ["", '"open', "a b", "a,b", "k".repeat(256)])
    await run.call(keyed("c", invalid, "invalid key"));
}

export const limiterEpisodes = {
  longWindows,
  shortWindows,
  shrinkingWindows,
  growingWindows,
  bursts,
  badInput,
  routes,
  keys,
};
