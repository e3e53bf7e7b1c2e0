// A Node application that does nothing but check limits or spend credits, for tools/compare.sh:
// node application.mjs CLIENT ADDRESS...
//
// The process keeps running between rounds, so that it stays warm. For each input line {"callers",
// "seconds", "identifiers"}, it prints one line of results. It exits with an error if a check is
// denied, or is not decided by the server.

import { readFileSync } from "node:fs";
import { connect } from "node:http2";
import { createInterface } from "node:readline";

import Redis from "ioredis";
import pg from "pg";

// A baseline can bring the client library of its own release.
const { Client } = await import(process.env.BENCH_LIBRARY ?? "tallykeep-client");
const [client, ...addresses] = process.argv.slice(2);
const LIMIT = { requests: 1_000_000_000, windowMs: 60_000 };
const IDENTIFIERS = Array.from({ length: 10_000 }, (_, number) => `user-${number}`);
// A reservation holds ESTIMATE credits, and a request spends PRICE. Keep PRICE in sync with
// load.py.
const [ESTIMATE, PRICE] = [20, 7];
const DEBIT = "update wallet set balance = balance - $2 where id = $1 and balance >= $2 returning id";
const STATEMENTS = {
  debit: DEBIT,
  reserve: `with w as (${DEBIT}) insert into hold (wallet, amount) select id, $2 from w returning id`,
  settle: `with h as (delete from hold where id = $1 returning *)
    update wallet set balance = balance + h.amount - $2 from h where wallet.id = h.wallet returning wallet.id`,
};

// Each method sets up one client library, and returns a function that creates callers. A caller is
// an async function that sends one request for an identifier, and returns true if it was allowed.
const CLIENTS = {
  tallykeep() {
    const tallykeep = new Client({ endpoints: addresses, token: process.env.TALLYKEEP_TOKEN });
    return () => async (identifier) => {
      const result = await tallykeep.check({ identifier, type: "bench", limits: LIMIT });
      return result.allowed && result.counted;
    };
  },

  async ioredis() {
    const redis = new Redis(addresses[0]);
    const script = await loadScript(redis);
    return () => async (identifier) => {
      const [admitted] = await redis.evalsha(script, 1, identifier, LIMIT.requests, LIMIT.windowMs);
      return admitted === 1;
    };
  },

  async "ioredis-waitaof"() {
    const script = await loadScript(new Redis(addresses[0]));
    return () => {
      // WAITAOF blocks its connection, so each caller needs its own.
      const redis = new Redis(addresses[0]);
      return async (identifier) => {
        const pipeline = redis.pipeline().evalsha(script, 1, identifier, LIMIT.requests, LIMIT.windowMs);
        const [[, [admitted]], [, [local, replicas]]] = await pipeline.call("WAITAOF", 1, 1, 0).exec();
        return admitted === 1 && local === 1 && replicas >= 1;
      };
    };
  },

  "tallykeep-debit"() {
    const tallykeep = new Client({ endpoints: addresses, fallback: "deny" });
    const type = process.env.BENCH_POLICY ?? "plan";
    return () => async (identifier) => (await tallykeep.check({ identifier, type, cost: { tokens: PRICE } })).allowed;
  },

  "tallykeep-keyed-debit"() {
    const tallykeep = new Client({ endpoints: addresses, fallback: "deny" });
    return () => async (identifier) => {
      const debit = { identifier, type: "plan", cost: { tokens: PRICE }, idempotencyKey: crypto.randomUUID() };
      return (await tallykeep.check(debit)).allowed;
    };
  },

  // BENCH_CHECK has the other fields of the check. A denial by the cluster counts as a success.
  "tallykeep-any"() {
    const tallykeep = new Client({ endpoints: addresses });
    const check = JSON.parse(process.env.BENCH_CHECK);
    return () => async (identifier) => (await tallykeep.check({ identifier, ...check })).counted;
  },

  "tallykeep-log"() {
    const tallykeep = new Client({ endpoints: addresses });
    const details = { order: { id: 7, items: ["é", { sku: "a-1", price: 1.5 }] }, note: "x".repeat(200) };
    return () => (userId) => tallykeep.log({ type: "bench", action: "order", userId, details });
  },

  "tallykeep-reserve"() {
    const tallykeep = new Client({ endpoints: addresses, fallback: "deny" });
    return () => async (identifier) => {
      const result = await tallykeep.reserve({ identifier, type: "plan", cost: { tokens: ESTIMATE } });
      await result.reservation?.commit({ tokens: PRICE });
      return result.allowed;
    };
  },

  "tallykeep-two-checks"() {
    const tallykeep = new Client({ endpoints: addresses, fallback: "deny" });
    return () => async (identifier) => {
      const results = await Promise.all(buildPair(identifier).map((check) => tallykeep.check(check)));
      return results.every((result) => result.allowed);
    };
  },

  "tallykeep-check-all"() {
    const tallykeep = new Client({ endpoints: addresses, fallback: "deny" });
    return () => async (identifier) => (await tallykeep.checkAll({ checks: buildPair(identifier) })).allowed;
  },

  "postgres-debit"() {
    const call = connectToPostgres();
    return () => (identifier) => call("debit", identifier, PRICE);
  },

  "postgres-reserve"() {
    const call = connectToPostgres();
    return () => async (identifier) => call("settle", await call("reserve", identifier, ESTIMATE), PRICE);
  },

  envoy: connectToEnvoyService,
};

function buildPair(identifier) {
  return ["user", "team"].map((type) => ({ identifier, type, limits: LIMIT }));
}

function loadScript(redis) {
  return redis.script("LOAD", readFileSync(new URL("fixed_window.lua", import.meta.url), "utf8"));
}

/** Returns an async function that runs one of STATEMENTS by name. That function returns the changed row's `id`. */
function connectToPostgres() {
  // Limit the pool to 32 connections, because more would only compete for cores and locks.
  const pool = new pg.Pool({ connectionString: addresses[0], max: 32, idleTimeoutMillis: 0 });
  // Name the statement, so that it is prepared only once per connection.
  return async (name, ...values) => (await pool.query({ name, text: STATEMENTS[name], values })).rows[0]?.id;
}

/** Encodes a Protocol Buffers field that contains a string or a message of less than 128 bytes. */
function field(number, content) {
  return Buffer.concat([Buffer.of((number << 3) | 2, content.length), Buffer.from(content)]);
}

/** Returns a function that creates callers of Envoy's gRPC method. The callers share one connection per address. */
function connectToEnvoyService() {
  const path = "/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit";
  const fieldsOf = (user) => [field(1, "bench"), field(2, field(1, Buffer.concat([field(1, "user"), field(2, user)])))];
  // The first two bytes encode the status OK. Check the length too, because the server returns
  // a shorter OK response if no rate limit policy matches.
  const isAdmitted = (response) => response[0] === 0x08 && response[1] === 1 && response.length > 12;
  const headers = { ":method": "POST", ":path": path, "content-type": "application/grpc", te: "trailers" };
  const sessions = [];
  const session = (node) => {
    // Reconnect if necessary, because a node closes connections that are idle between rounds.
    if (sessions[node]?.destroyed !== false) sessions[node] = connect(addresses[node]);
    return sessions[node];
  };
  const bodies = new Map();
  for (const identifier of IDENTIFIERS) {
    const message = Buffer.concat(fieldsOf(identifier));
    bodies.set(identifier, Buffer.concat([Buffer.of(0, 0, 0, 0, message.length), message]));
  }
  return (number) => (identifier) =>
    new Promise((resolve, reject) => {
      const chunks = [];
      session(number % addresses.length)
        .request(headers)
        .on("data", (chunk) => chunks.push(chunk))
        .on("end", () => resolve(isAdmitted(Buffer.concat(chunks).subarray(5))))
        .on("error", reject)
        .end(bodies.get(identifier));
    });
}

/** Runs one round. The identifiers' numbers are multiples of `stride`, and `suffix` follows them. */
async function measure(callers, { seconds, identifiers, stride = 1, suffix = "" }) {
  const latenciesMs = [];
  const cpuBefore = process.cpuUsage();
  const end = performance.now() + seconds * 1000;
  const repeat = async (check) => {
    for (let sent = performance.now(); sent < end; ) {
      const identifier = `user-${Math.floor(Math.random() * identifiers) * stride}${suffix}`;
      if (!(await check(identifier))) throw new Error("a check was denied, or not decided by the server");
      const received = performance.now();
      latenciesMs.push(received - sent);
      sent = received;
    }
  };
  await Promise.all(callers.map(repeat));
  const { user, system } = process.cpuUsage(cpuBefore);
  const sorted = Float64Array.from(latenciesMs).sort();
  const percentileMs = (part) => sorted[Math.ceil(sorted.length * part) - 1];
  return {
    requests: sorted.length,
    late: callers.length,
    seconds,
    cpu_s: (user + system) / 1e6,
    p50_ms: percentileMs(0.5),
    p99_ms: percentileMs(0.99),
  };
}

const makeCaller = await CLIENTS[client]();
const callerPool = [];
for await (const line of createInterface({ input: process.stdin })) {
  const { callers, ...round } = JSON.parse(line);
  while (callerPool.length < callers) callerPool.push(makeCaller(callerPool.length));
  console.log(JSON.stringify(await measure(callerPool.slice(0, callers), round)));
}
process.exit();
