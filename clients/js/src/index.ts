/** tallykeep: Durable Objects bindings, rate limits and audit logging on a cluster of your own. */

export { durableObjects, type GuideBindings, setToken, type StubOf } from "./durable-objects/bindings.js";
export { TallykeepError } from "./error.js";
export type { DurableObjectId } from "./durable-objects/id.js";
export { type CountOptions, LimiterStub } from "./durable-objects/limiter-stub.js";
export type {
  DurableObjectNamespace,
  GetDurableObjectOptions,
  NewUniqueIdOptions,
} from "./durable-objects/namespace.js";
export { networkOf } from "./limits/network.js";
export type {
  BindingOptions,
  BindingsOptions,
  ClassName,
  DurableObjectsOptions,
} from "./options.js";
export type { DurableObjectStub } from "./durable-objects/stub.js";
export * from "./audit/log.js";
export * from "./audit/reader.js";
export type { AuditLoggerEnv, FetchNamespace, RateLimiterEnv, WaitUntil } from "./env.js";
export type { LimitResult, RateLimitConfig, RateLimitResult } from "./limits/check.js";
export { chargeRateLimit, checkRateLimit, refundRateLimit, resetRateLimit } from "./limits/rate-limit.js";
export type { RefundResult } from "./limits/rate-limit.js";
export * from "./limits/usage.js";
export { rateLimitHeaders, type RateLimitHeadersOptions, type StandardHeaders } from "./limits/headers.js";
export * from "./limits/reservation.js";
export * from "./limits/binding.js";
