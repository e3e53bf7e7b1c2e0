/**
 * Checks that tallykeep's stores satisfy the store types of third-party rate limiting libraries. This file is only
 * type-checked.
 */

import fastifyRateLimit from "@fastify/rate-limit";
import { ThrottlerModule, type ThrottlerStorage } from "@nestjs/throttler";
import { rateLimit, type Store as ExpressStore } from "express-rate-limit";
import fastify from "fastify";
import { rateLimiter, type Store as HonoStore } from "hono-rate-limiter";
import { Client } from "tallykeep-client";
import { TallykeepStore } from "tallykeep-client/express";
import { tallykeepStore } from "tallykeep-client/fastify";
import { TallykeepStore as SameStore } from "tallykeep-client/hono";
import { TallykeepStorage } from "tallykeep-client/nestjs";

const client = new Client({ endpoints: ["http://127.0.0.1:7001"] });
const options = { client, type: "api" };

export const express: ExpressStore = new TallykeepStore(options);
export const hono: HonoStore = new SameStore(options);
export const nest: ThrottlerStorage = new TallykeepStorage(options);
export const module = ThrottlerModule.forRoot({ throttlers: [{ ttl: 60_000, limit: 100 }], storage: nest });
export const middlewares = [
  rateLimit({ store: new TallykeepStore(options) }),
  rateLimiter({ store: new SameStore(options), keyGenerator: (c) => c.req.path }),
];
await fastify().register(fastifyRateLimit, { max: 100, store: tallykeepStore(options) });
// @ts-expect-error
new TallykeepStore({ client });
// @ts-expect-error
tallykeepStore({ type: "api" });
// @ts-expect-error
new TallykeepStorage({ client, type: "api", prefix: "a" });
