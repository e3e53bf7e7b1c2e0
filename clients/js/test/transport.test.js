/** Tests retries and failover against fake nodes. */

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { once } from "node:events";
import net from "node:net";
import test from "node:test";
import { promisify } from "node:util";
import v8 from "node:v8";
import vm from "node:vm";

import { Client, durableObjects, TallykeepError } from "tallykeep-client";

import { stopClock } from "./support/clock.js";
import { ALLOWED, deadEndpoint, startFakeNode, json, problem } from "./support/fake.js";
import { waitFor } from "./support/wait.js";

const CHECK = { method: "POST", body: JSON.stringify({ identifier: "a", config: { requests: 1, windowMs: 1000 } }) };

/** Creates a stub whose first call tries the endpoints in the given order. */
function createStub(endpoints, options = {}) {
  return durableObjects({ endpoints, ...options }).RATE_LIMITER.getByName("wix:a");
}

const allow = (_, response) => json(response, 200, ALLOWED);

test("stub.fetch sends the body to the object's path, with the token and an idempotency key", async (t) => {
  const node = await startFakeNode(t, allow);
  const stub = createStub([`${node.endpoint}/prefix/`], { token: "secret" });
  const response = await stub.fetch("https://any/check?a=b", { ...CHECK, headers: { "X-Own": "1" } });
  assert.deepEqual(await response.json(), ALLOWED);
  const [request] = node.requests;
  assert.equal(request.path, "/prefix/do/RATE_LIMITER/name/wix%3Aa/check?a=b");
  assert.equal(request.method, "POST");
  assert.equal(request.body, CHECK.body);
  assert.equal(request.headers.authorization, "Bearer secret");
  assert.equal(request.headers["x-own"], "1");
  assert.match(
    request.headers["idempotency-key"],
    /^"[0-9a-f]{8}-[0-9a-f]{4}-4[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}";ttl=65$/,
  );
  assert.equal(request.headers.host, new URL(node.endpoint).host);
});

test("stub.fetch replaces a forwarded Authorization header, and drops hop-by-hop headers", async (t) => {
  const node = await startFakeNode(t, allow);
  const stub = createStub([node.endpoint], { token: "secret" });
  const headers = { Authorization: "Bearer user", Host: "evil", Connection: "close", TE: "trailers", Cookie: "c=1" };
  await stub.fetch("https://any/check", { ...CHECK, headers });
  const [{ headers: sent }] = node.requests;
  assert.equal(sent.authorization, "Bearer secret");
  assert.equal(sent.host, new URL(node.endpoint).host);
  assert.equal(sent.te, undefined);
  assert.equal(sent.cookie, "c=1");
});

test("each POST gets a new idempotency key unless the caller sets one, and a GET gets none", async (t) => {
  const node = await startFakeNode(t, allow);
  const stub = createStub([node.endpoint]);
  await stub.fetch("https://any/check", CHECK);
  await stub.fetch("https://any/check", CHECK);
  await stub.fetch("https://any/check", { ...CHECK, headers: { "Idempotency-Key": "own" } });
  await stub.fetch("https://any/export");
  const keys = node.requests.map(({ headers }) => headers["idempotency-key"]);
  assert.notEqual(keys[0], keys[1]);
  assert.equal(keys[2], "own");
  assert.equal(keys[3], undefined);
});

test("an object is addressed by id if its name cannot appear in a URL path", async (t) => {
  const node = await startFakeNode(t, allow);
  const { RATE_LIMITER, AUDIT_LOGGER } = durableObjects({ endpoints: [node.endpoint] });
  const long = "x".repeat(1025);
  for (const name of ["", ".", "..", "a\ud800", `${long}y`]) {
    await RATE_LIMITER.getByName(name).fetch("https://any/check", CHECK);
    assert.equal(node.requests.at(-1).path, `/do/RATE_LIMITER/id/${RATE_LIMITER.idFromName(name)}/check`);
  }
  for (const name of ["...", "bob\ufffd", "a/b", "%2e", "a?b#c", long, "日本 😀"]) {
    await RATE_LIMITER.getByName(name).fetch("https://any/check", CHECK);
    assert.equal(node.requests.at(-1).path, `/do/RATE_LIMITER/name/${encodeURIComponent(name)}/check`);
  }
  const foreign = AUDIT_LOGGER.idFromName("x");
  await RATE_LIMITER.get(foreign).fetch("https://any/check", CHECK);
  assert.equal(node.requests.at(-1).path, `/do/RATE_LIMITER/id/${foreign}/check`);
});

test("a request is retried on the next node if the connection is refused", async (t) => {
  const node = await startFakeNode(t, allow);
  const stub = createStub([await deadEndpoint(), node.endpoint], { timeoutMs: 60_000 });
  const response = await stub.fetch("https://any/check", CHECK);
  assert.equal(response.status, 200);
  assert.equal(node.requests.length, 1);
});

for (const [description, disconnect] of [
  ["before it responds", (request) => request.socket.destroy()],
  [
    "in the middle of its headers",
    (request) => request.socket.end("HTTP/1.1 200 OK\r\ncontent-type: application/json\r\ncontent-le"),
  ],
  [
    "in the middle of its body",
    (request) => request.socket.end('HTTP/1.1 200 OK\r\ncontent-length: 60\r\n\r\n{"allowed":true,"remai'),
  ],
  [
    "in the middle of a chunked body",
    (request) => request.socket.end('HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n5\r\n{"all\r\n'),
  ],
]) {
  test(`if a node disconnects ${description}, the request is retried on another with the same key and body`, async (t) => {
    stopClock(t);
    const broken = await startFakeNode(t, disconnect);
    const node = await startFakeNode(t, allow);
    const stub = createStub([broken.endpoint, node.endpoint]);
    const response = await stub.fetch("https://any/check", CHECK);
    assert.deepEqual(await response.json(), ALLOWED);
    assert.equal(broken.requests.length, 1);
    assert.equal(node.requests.length, 1);
    assert.equal(node.requests[0].headers["idempotency-key"], broken.requests[0].headers["idempotency-key"]);
    assert.equal(node.requests[0].body, broken.requests[0].body);
  });
}

test("a slow request is hedged to the next node with the same idempotency key", async (t) => {
  const slow = await startFakeNode(t, () => {});
  const node = await startFakeNode(t, allow);
  const stub = createStub([slow.endpoint, node.endpoint], { timeoutMs: 60_000 });
  assert.equal((await stub.fetch("https://any/check", CHECK)).status, 200);
  await waitFor("the slow node has received the request", () => slow.requests.length === 1);
  assert.equal(slow.requests[0].headers["idempotency-key"], node.requests[0].headers["idempotency-key"]);
});

test("a streamed body is read once and resent on failover", async (t) => {
  stopClock(t);
  const broken = await startFakeNode(t, (request) => request.socket.destroy());
  const node = await startFakeNode(t, allow);
  const stub = createStub([broken.endpoint, node.endpoint]);
  const body = new Blob(["one ", "two"]).stream();
  assert.equal((await stub.fetch("https://any/check", { method: "POST", body })).status, 200);
  assert.deepEqual([broken.requests[0].body, node.requests[0].body], ["one two", "one two"]);
});

test("a body over 2 MiB is rejected and not sent, and its stream is cancelled", async (t) => {
  const node = await startFakeNode(t, allow);
  const stub = createStub([node.endpoint]);
  const atLimit = await stub.fetch("https://any/check", { method: "POST", body: "x".repeat(2 ** 21) });
  assert.equal(atLimit.status, 200);
  let isCancelled = false;
  const body = new ReadableStream({
    pull: (controller) => controller.enqueue(new Uint8Array(65_536)),
    cancel: () => (isCancelled = true),
  });
  await assert.rejects(stub.fetch("https://any/check", { method: "POST", body }), {
    name: "TypeError",
    message: "The body has more than 2097152 bytes.",
  });
  assert.ok(isCancelled);
  assert.equal(node.requests.length, 1);
});

test("a call whose request body stalls throws a timeout error and sends nothing to the node", async (t) => {
  const node = await startFakeNode(t, allow);
  const stub = createStub([node.endpoint], { timeoutMs: 200 });
  let cancelled = 0;
  const body = () =>
    new ReadableStream({
      cancel: () => {
        cancelled += 1;
      },
    });
  await assert.rejects(stub.fetch("https://any/check", { method: "POST", body: body() }), {
    name: "TallykeepError",
    message: "the request's body did not arrive in time",
  });
  const patient = createStub([node.endpoint], { timeoutMs: 60_000 });
  for (const signal of [AbortSignal.timeout(50), AbortSignal.abort(new DOMException("now", "TimeoutError"))]) {
    await assert.rejects(patient.fetch("https://any/check", { method: "POST", body: body(), signal }), {
      name: "TimeoutError",
    });
  }
  assert.ok(cancelled >= 2);
  assert.equal(node.requests.length, 0);
});

test("a call fails with a retryable ECONNREFUSED error if all nodes refuse the connection", {
  timeout: 60_000,
}, async () => {
  const stub = createStub([await deadEndpoint(), await deadEndpoint()], { timeoutMs: 600_000 });
  await assert.rejects(stub.fetch("https://any/check", CHECK), (error) => {
    assert.ok(error instanceof TallykeepError && error instanceof Error);
    assert.match(error.message, /^tallykeep at http:\/\/127\.0\.0\.1:\d+ cannot be reached: .*ECONNREFUSED/);
    assert.deepEqual([error.status, error.retryable, error.overloaded, error.remote], [undefined, true, false, false]);
    assert.ok(error.cause instanceof Error);
    return true;
  });
});

test("a call to a single unresponsive node makes one attempt, and fails at the deadline", async (t) => {
  const slow = await startFakeNode(t, () => {});
  const stub = createStub([slow.endpoint], { timeoutMs: 2_000 });
  const startMs = performance.now();
  await assert.rejects(stub.fetch("https://any/check", CHECK), {
    name: "TallykeepError",
    message: /no response within the timeout/,
  });
  assert.ok(performance.now() - startMs >= 1_990);
  assert.equal(slow.requests.length, 1);
});

test("a 503 is retried on the other nodes, and on the same node only after its Retry-After", async (t) => {
  const node = (times) => (request, response) => {
    times.push(performance.now());
    if (times.length === 1) problem(response, 503, "no_leader", { "Retry-After": "1" });
    else allow(request, response);
  };
  const times = [[], []];
  const [one, two] = [await startFakeNode(t, node(times[0])), await startFakeNode(t, node(times[1]))];
  const stub = createStub([one.endpoint, two.endpoint], { timeoutMs: 60_000 });
  assert.equal((await stub.fetch("https://any/check", CHECK)).status, 200);
  for (const [first, second = Infinity] of times)
    assert.ok(second - first >= 990, "a node was retried before its Retry-After");
  const keys = [...one.requests, ...two.requests].map(({ headers }) => headers["idempotency-key"]);
  assert.equal(new Set(keys).size, 1);
});

test("a call fails immediately if Retry-After exceeds its deadline", async (t) => {
  const later = new Date(Date.now() + 3_600_000).toUTCString();
  for (const retryAfter of ["3600", later]) {
    const headers = { "Retry-After": retryAfter, "X-Request-Id": "r-1" };
    const node = await startFakeNode(t, (_, response) => problem(response, 503, "overloaded", headers));
    const stub = createStub([node.endpoint], { timeoutMs: 60_000 });
    await assert.rejects(stub.fetch("https://any/check", CHECK), (error) => {
      assert.equal(error.message, `tallykeep at ${node.endpoint} returned 503: detail of overloaded (request r-1)`);
      assert.deepEqual([error.status, error.code], [503, "overloaded"]);
      assert.deepEqual([error.retryable, error.overloaded, error.remote], [true, true, true]);
      return true;
    });
    assert.equal(node.requests.length, 1);
  }
});

test("a token_rate_limited response is retried on another node with the same idempotency key", async (t) => {
  stopClock(t);
  const rateLimit = (_, response) => problem(response, 429, "token_rate_limited", { "Retry-After": "1" });
  const busy = await startFakeNode(t, rateLimit);
  const good = await startFakeNode(t, allow);
  // Test both POST and GET, because the client buffers POST responses but streams GET responses.
  for (const init of [CHECK, { method: "GET" }]) {
    const response = await createStub([busy.endpoint, good.endpoint]).fetch("https://any/check", init);
    assert.deepEqual(await response.json(), ALLOWED);
  }
  assert.deepEqual([busy.requests.length, good.requests.length], [2, 2]);
  const [keyed, streamed] = [0, 1].map((call) =>
    [busy, good].map(({ requests }) => requests[call].headers["idempotency-key"]),
  );
  assert.ok(keyed[0] !== undefined && keyed[0] === keyed[1]);
  assert.deepEqual(streamed, [undefined, undefined]);
});

test("a call throws if every node throttles the API token with a Retry-After that exceeds the call's deadline", async (t) => {
  const headers = { "Retry-After": "3600", "X-Request-Id": "r-1" };
  const rateLimit = (_, response) => problem(response, 429, "token_rate_limited", headers);
  const [one, two] = [await startFakeNode(t, rateLimit), await startFakeNode(t, rateLimit)];
  const stub = createStub([one.endpoint, two.endpoint], { timeoutMs: 60_000 });
  await assert.rejects(stub.fetch("https://any/check", CHECK), (error) => {
    assert.ok(error instanceof TallykeepError);
    assert.equal(
      error.message,
      `tallykeep at ${two.endpoint} returned 429: detail of token_rate_limited (request r-1)`,
    );
    assert.deepEqual([error.status, error.code], [429, "token_rate_limited"]);
    assert.deepEqual([error.retryable, error.overloaded, error.remote], [true, false, true]);
    return true;
  });
  assert.deepEqual([one.requests.length, two.requests.length], [1, 1]);
});

test("a 429 other than token_rate_limited is returned unchanged, without a retry", async (t) => {
  const denied = JSON.stringify({ allowed: false, remaining: 0, resetTime: 1634567890000, retryAfter: 45 });
  const long = `${denied}${" ".repeat(2_000_000)}`;
  for (const body of [denied, long, '{"code":"slow_down"}', "null", "<h1>", ""]) {
    const node = await startFakeNode(t, (_, response) => response.writeHead(429, { "Retry-After": "45" }).end(body));
    for (const init of [CHECK, { method: "GET" }]) {
      const response = await createStub([node.endpoint]).fetch("https://any/check", init);
      assert.deepEqual([response.status, response.headers.get("retry-after")], [429, "45"]);
      assert.equal(await response.text(), body);
    }
    assert.equal(node.requests.length, 2);
  }
});

test("retries back off even if Retry-After is 0", async (t) => {
  const node = await startFakeNode(t, (_, response) => problem(response, 503, "overloaded", { "Retry-After": "0" }));
  const stub = createStub([node.endpoint], { timeoutMs: 1_000 });
  await assert.rejects(stub.fetch("https://any/check", CHECK), { status: 503 });
  assert.ok(node.requests.length >= 2 && node.requests.length <= 20, `${node.requests.length} requests`);
});

test("a 500 is retried on all nodes until one succeeds", async (t) => {
  let failures = 0;
  const fail = (request, response) => (failures++ < 3 ? problem(response, 500, "internal") : allow(request, response));
  const [one, two] = [await startFakeNode(t, fail), await startFakeNode(t, fail)];
  const stub = createStub([one.endpoint, two.endpoint], { timeoutMs: 60_000 });
  assert.equal((await stub.fetch("https://any/check", CHECK)).status, 200);
  assert.ok(failures >= 4 && one.requests.length > 0 && two.requests.length > 0);
});

test("a 5xx without a problem+json body throws an error with its status", async (t) => {
  const node = await startFakeNode(t, (_, response) =>
    response.writeHead(502, { "Content-Type": "text/html" }).end("<h1>"),
  );
  await assert.rejects(createStub([node.endpoint], { timeoutMs: 1_500 }).fetch("https://any/check", CHECK), {
    message: `tallykeep at ${node.endpoint} returned 502: no details`,
    status: 502,
    code: undefined,
  });
});

test("a 507 Insufficient Storage response throws an error without a retry", async (t) => {
  for (const code of ["insufficient_storage", "object_full", "objects_full", "idempotency_keys_full"]) {
    const full = await startFakeNode(t, (_, response) => problem(response, 507, code));
    const stub = createStub([full.endpoint]);
    await assert.rejects(stub.fetch("https://any/check", CHECK), { status: 507, code, retryable: false });
    assert.equal(full.requests.length, 1);
  }
});

test("a response below 500, other than 401 and 403, is returned with its body and headers", async (t) => {
  const node = await startFakeNode(t, (request, response) => {
    const status = Number(request.url.split("/").at(-1));
    json(response, status, { status }, { "X-RateLimit-Remaining": "0", "Retry-After": "7" });
  });
  const stub = createStub([node.endpoint]);
  for (const status of [200, 400, 404, 405, 409, 413, 422, 429]) {
    const response = await stub.fetch(`https://any/${status}`, CHECK);
    assert.equal(response.status, status);
    assert.deepEqual(await response.json(), { status });
    assert.equal(response.headers.get("x-ratelimit-remaining"), "0");
  }
});

test("a redirect is not followed, so the token is not sent to another server", async (t) => {
  const other = await startFakeNode(t, allow);
  const node = await startFakeNode(t, (_, response) =>
    response.writeHead(307, { Location: `${other.endpoint}/check` }).end(),
  );
  const stub = createStub([node.endpoint], { token: "secret" });
  assert.equal((await stub.fetch("https://any/check", CHECK)).status, 307);
  assert.equal(other.requests.length, 0);
  // In a browser, `fetch` returns an opaque response with status 0 for a redirect. The stub cannot pass that response
  // on, so it must throw.
  const hidden = createStub([node.endpoint], { fetch: async () => Response.error(), timeoutMs: 200 });
  await assert.rejects(hidden.fetch("https://any/check", CHECK), { name: "TallykeepError", message: /is a redirect/ });
});

test("consecutive stub calls reuse their connection", async (t) => {
  const node = await startFakeNode(t, allow);
  const stub = createStub([node.endpoint]);
  for (let call = 0; call < 20; call++) await (await stub.fetch("https://any/check", CHECK)).text();
  // Allow two connections, because the HTTP library opens a second one if a call starts just before the first
  // connection returns to the pool.
  assert.ok(node.sockets.size <= 2, `${node.sockets.size} connections`);
});

test("an abort signal rejects a call with its reason before, during and between attempts", async (t) => {
  const slow = await startFakeNode(t, () => {});
  const stub = createStub([slow.endpoint], { timeoutMs: 60_000 });
  await assert.rejects(
    stub.fetch("https://any/check", { ...CHECK, signal: AbortSignal.abort(new RangeError("before")) }),
    {
      name: "RangeError",
      message: "before",
    },
  );
  assert.equal(slow.requests.length, 0);

  const during = new AbortController();
  const call = stub.fetch("https://any/check", { ...CHECK, signal: during.signal });
  await waitFor("the node has received the request", () => slow.requests.length === 1);
  during.abort(new RangeError("during"));
  await assert.rejects(call, { name: "RangeError", message: "during" });

  const waiting = new AbortController();
  const busy = await startFakeNode(t, (_, response) => problem(response, 503, "overloaded", { "Retry-After": "30" }));
  const paused = createStub([busy.endpoint], { timeoutMs: 60_000 }).fetch("https://any/check", {
    ...CHECK,
    signal: waiting.signal,
  });
  await waitFor("the node has received the request", () => busy.requests.length === 1);
  waiting.abort(new RangeError("waiting"));
  await assert.rejects(paused, { name: "RangeError", message: "waiting" });

  const request = new Request("https://any/check", { ...CHECK, signal: AbortSignal.timeout(50) });
  await assert.rejects(stub.fetch(request), { name: "TimeoutError" });
});

test("a response to a GET is streamed, and can be aborted while it is read", async (t) => {
  const parts = [];
  const node = await startFakeNode(t, (_, response) => {
    response.writeHead(200, { "Content-Type": "application/x-ndjson" });
    response.write("first\n");
    parts.push(response);
  });
  const stub = createStub([node.endpoint], { timeoutMs: 2_000 });
  const abort = new AbortController();
  const response = await stub.fetch("https://any/export?format=ndjson", { signal: abort.signal });
  const reader = response.body.getReader();
  assert.equal(new TextDecoder().decode((await reader.read()).value), "first\n");
  // Wait longer than the 2 s timeout. The stream must stay open, because the timeout applies only until the response
  // begins.
  await new Promise((resolve) => setTimeout(resolve, 2_200));
  parts[0].write("second\n");
  assert.equal(new TextDecoder().decode((await reader.read()).value), "second\n");
  abort.abort();
  await assert.rejects(reader.read(), { name: "AbortError" });
});

test("a response body can still be read in full after the garbage collector has run", async (t) => {
  v8.setFlagsFromString("--expose-gc");
  const collect = vm.runInNewContext("gc");
  const node = await startFakeNode(t, (_, response) => json(response, 200, ALLOWED));
  const stub = createStub([node.endpoint]);
  const responses = await Promise.all(Array.from({ length: 20 }, () => stub.fetch("https://any/export")));
  // Detect garbage collection by waiting for an unreferenced object to be finalized.
  let isCollected = false;
  const registry = new FinalizationRegistry(() => {
    isCollected = true;
  });
  registry.register({}, undefined);
  await waitFor("garbage is collected", () => {
    collect();
    return isCollected;
  });
  for (const response of responses) assert.deepEqual(await response.json(), ALLOWED);
});

test("a large response to a POST is returned in full", async (t) => {
  const long = "x".repeat(5_000_000);
  const node = await startFakeNode(t, (_, response) => response.end(long));
  const response = await createStub([node.endpoint]).fetch("https://any/query", { method: "POST", body: "{}" });
  assert.equal(await response.text(), long);
});

test("the client stops reading an endless response and retries the request", async (t) => {
  const endless = await startFakeNode(t, (_, response) => {
    const writeMore = () => {
      while (!response.destroyed && response.write("x".repeat(2 ** 20)));
    };
    response.on("drain", writeMore);
    writeMore();
  });
  const node = await startFakeNode(t, async (_, response) => {
    await waitFor("the endless response is abandoned and the request is retried", () => endless.requests.length >= 3);
    json(response, 200, { entries: [] });
  });
  const client = new Client({ endpoints: [endless.endpoint, node.endpoint], timeoutMs: 60_000 });
  const env = durableObjects({ client });
  // Test both the client and the stub, because they use different HTTP transports.
  await Promise.all([client.query(), env.AUDIT_LOGGER.getByName("d").fetch("https://any/query", CHECK)]);
});

test("a compressed response is decompressed, and its Content-Encoding header is removed", async (t) => {
  const { gzipSync } = await import("node:zlib");
  const node = await startFakeNode(t, (_, response) => {
    response.writeHead(200, { "Content-Encoding": "gzip" });
    response.end(gzipSync("plain"));
  });
  const stub = createStub([node.endpoint]);
  for (const init of [undefined, CHECK]) {
    const response = await stub.fetch("https://any/export", init);
    assert.equal(response.headers.get("content-encoding"), null);
    assert.equal(await response.text(), "plain");
  }
});

test("stub.connect throws, because sockets are not supported", () => {
  const stub = durableObjects({ endpoints: ["http://127.0.0.1:1"] }).RATE_LIMITER.getByName("a");
  assert.throws(() => stub.connect("h:1"), /do not accept socket/);
});

test("a call is retried if its request or response was truncated in transit", async (t) => {
  const truncate =
    (body) =>
    ({ socket }) =>
      socket.end(`HTTP/1.1 200 OK\r\nContent-Type: application/json\r\n\r\n${body}`);
  const broken = (_, response) => problem(response, 400, "broken_body");
  for (const options of [{}, { fetch }]) {
    const responses = [broken, truncate('{"entr'), truncate(""), (_, response) => json(response, 200, { entries: [] })];
    const node = await startFakeNode(t, (...args) => responses.shift()(...args));
    const client = new Client({ endpoints: [node.endpoint], timeoutMs: 60_000, ...options });
    assert.deepEqual((await client.query()).entries, []);
  }
});

test("a pending connection attempt is cancelled when its call times out", async (t) => {
  // This server never completes the TLS handshake.
  const silent = net.createServer((socket) => socket.on("error", () => {}).resume()).listen(0, "127.0.0.1");
  t.after(() => silent.close());
  await once(silent, "listening");
  // The program prints each connection error. If the client failed to cancel the attempt, the program would print
  // undici's timeout error after 10 seconds.
  const program = `
    import { subscribe } from "node:diagnostics_channel";
    import { checkRateLimit, durableObjects } from "tallykeep-client";
    subscribe("undici:client:connectError", ({ error }) => console.log(error.message));
    const env = durableObjects({ endpoints: ["https://127.0.0.1:${silent.address().port}"], timeoutMs: 1000 });
    await checkRateLimit(env, "a", "api", { requests: 1, windowMs: 1000 });`;
  const cwd = new URL(".", import.meta.url);
  const { stdout } = await promisify(execFile)(process.execPath, ["--input-type=module", "-e", program], { cwd });
  assert.doesNotMatch(stdout, /Timeout/);
});

test("discovered cluster members are tried only after a configured endpoint fails", async (t) => {
  stopClock(t);
  const contacted = [];
  let failing;
  const send = async (url) => {
    contacted.push(new URL(url).origin);
    const headers = { "Tallykeep-Members": "http://plain,https://member" };
    return Response.json({}, { status: contacted.at(-1) === failing ? 500 : 200, headers });
  };
  const stub = durableObjects({ url: "tallykeep+https://proxy", fetch: send }).RATE_LIMITER.getByName("a");
  const call = () => stub.fetch("https://any/check", { method: "POST", body: "{}" });
  for (const _ of [1, 2, 3]) assert.equal((await call()).headers.get("Tallykeep-Members"), null);
  failing = "https://proxy";
  await call();
  assert.deepEqual(contacted, [...Array(4).fill("https://proxy"), "https://member"]);
});

const VOTERS = ["http://a", "http://b", "http://c"];
const STANDBY = "http://standby";
const NAMES = ["http://name-a", "http://name-b", "http://name-c"];

/**
 * Fakes three voters and a standby. `roles` maps an endpoint to "leader", "no_leader" or "silent". All other endpoints
 * are followers. `contacted` lists the endpoint of each request.
 */
function fakeSites(endpoints, options = {}) {
  const sites = { roles: {}, contacted: [] };
  const send = async (url) => {
    const { origin } = new URL(url);
    sites.contacted.push(origin);
    const role = sites.roles[origin];
    if (role === "silent") return new Promise(() => {});
    if (role === "no_leader") return Response.json({ code: role }, { status: 503 });
    const headers = { "Tallykeep-Members": [...VOTERS, STANDBY].join(), "Tallykeep-Standbys": STANDBY };
    if (role === "leader") headers["Tallykeep-Leader"] = "true";
    return Response.json({ entries: [] }, { headers });
  };
  const client = new Client({ endpoints, fetch: send, ...options });
  const stub = durableObjects({ client }).RATE_LIMITER.getByName("a");
  return Object.assign(sites, { client, check: () => stub.fetch("https://any/check", CHECK) });
}

const assignRole = (endpoints, role) => Object.fromEntries(endpoints.map((endpoint) => [endpoint, role]));

test("the search for the leader starts at the first endpoint and skips a standby", async (t) => {
  stopClock(t);
  const { check, contacted } = fakeSites([...VOTERS, STANDBY]);
  for (const _ of [...VOTERS, ...VOTERS]) assert.equal((await check()).headers.get("Tallykeep-Standbys"), null);
  assert.deepEqual(contacted, [...VOTERS, ...VOTERS]);
});

test("a standby is tried after all voters, even those that have failed, until it responds as the leader", async (t) => {
  stopClock(t);
  for (const endpoints of [VOTERS, [...VOTERS, STANDBY]]) {
    const { check, contacted, roles } = fakeSites(endpoints);
    await check();
    Object.assign(roles, assignRole(VOTERS, "no_leader"));
    for (const role of ["follower", "follower", "leader"]) {
      roles[STANDBY] = role;
      contacted.length = 0;
      await check();
      assert.deepEqual([contacted.slice(0, 3).sort(), contacted.slice(3)], [VOTERS, [STANDBY]]);
    }
    contacted.length = 0;
    for (const _ of [1, 2]) await check();
    assert.deepEqual(contacted, [STANDBY, STANDBY]);
  }
});

test("a silent standby does not delay the retries at the voters", async (t) => {
  const advance = stopClock(t);
  const { check, contacted, roles } = fakeSites([...VOTERS, STANDBY]);
  await check();
  Object.assign(roles, assignRole(VOTERS, "no_leader"), { [STANDBY]: "silent" });
  let response;
  check().then((result) => (response = result));
  await waitFor("the standby is tried", () => contacted.includes(STANDBY));
  Object.assign(roles, assignRole(VOTERS, "follower"));
  // This ends the voters' backoff, but is less than the delay before a hedged attempt.
  advance(100);
  await waitFor("a voter responds", () => response, 10_000);
});

test("checks and queries reach the standby within the default timeout if six other endpoints are silent", async () => {
  const takeOver = async (call) => {
    const sites = fakeSites([...NAMES, ...VOTERS, STANDBY]);
    await call(sites);
    sites.roles = { ...assignRole([...NAMES, ...VOTERS], "silent"), [STANDBY]: "leader" };
    await call(sites);
    assert.equal(sites.contacted.indexOf(STANDBY), 7);
  };
  await Promise.all([takeOver(({ check }) => check()), takeOver(({ client }) => client.query())]);
});

test("a reader of the feed reaches the standby after at most one timeout for each silent voter", async (t) => {
  const advance = stopClock(t);
  const { client, roles } = fakeSites([...VOTERS, STANDBY]);
  await client.query();
  Object.assign(roles, assignRole(VOTERS, "silent"), { [STANDBY]: "leader" });
  t.mock.timers.enable({ apis: ["setTimeout"] });
  const poll = async () => {
    let outcome;
    client.readFeed({ waitMs: 30_000 }).then(
      () => (outcome = "page"),
      () => (outcome = "timeout"),
    );
    while (!outcome) {
      await new Promise(setImmediate);
      advance(100);
      t.mock.timers.tick(100);
    }
    return outcome;
  };
  assert.deepEqual([await poll(), await poll(), await poll(), await poll()], ["timeout", "timeout", "timeout", "page"]);
});
