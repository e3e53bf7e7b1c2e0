/**
 * Passes tallykeep's stores to third-party rate limiting libraries from a CommonJS module. This file is only
 * type-checked.
 */

import fastifyRateLimit = require("@fastify/rate-limit");
import { ThrottlerModule } from "@nestjs/throttler";
import { rateLimit } from "express-rate-limit";
import { fastify } from "fastify";
import { rateLimiter } from "hono-rate-limiter";
import { Client } from "tallykeep-client";
import { TallykeepStore } from "tallykeep-client/express";
import { tallykeepStore } from "tallykeep-client/fastify";
import { TallykeepStore as SameStore } from "tallykeep-client/hono";
import { TallykeepStorage } from "tallykeep-client/nestjs";

const options = { client: new Client({ endpoints: ["http://127.0.0.1:7001"] }), type: "api" };

export const all = [
  rateLimit({ store: new TallykeepStore(options) }),
  rateLimiter({ store: new SameStore(options), keyGenerator: (c) => c.req.path }),
  ThrottlerModule.forRoot({ throttlers: [{ ttl: 60_000, limit: 100 }], storage: new TallykeepStorage(options) }),
  fastify().register(fastifyRateLimit, { max: 100, store: tallykeepStore(options) }),
];
