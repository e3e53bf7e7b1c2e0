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
export { type AuditEntry, type AuditResult, flushAudit, logAudit } from "./audit/log.js";
export {
  type AuditFilter,
  type AuditPage,
  type AuditQuery,
  exportAudit,
  type ExportFormat,
  type LoggedEntry,
  queryAudit,
  readAudit,
} from "./audit/reader.js";
export type { AuditLoggerEnv, FetchNamespace, RateLimiterEnv, WaitUntil } from "./env.js";
export type { LimitResult, RateLimitConfig, RateLimitResult } from "./limits/check.js";
export { chargeRateLimit, checkRateLimit, refundRateLimit, resetRateLimit } from "./limits/rate-limit.js";
export {
  rateLimitHeaders,
  type RateLimitHeadersOptions,
  type StandardHeaders,
} from "./limits/headers.js";
export {
  checkRateLimits,
  type RateLimitCheck,
  Reservation,
  type ReservationOptions,
  type ReservationResult,
  reserveRateLimit,
} from "./limits/reservation.js";
export {
  type RateLimit,
  rateLimitBinding,
  type RateLimitBindingOptions,
  type RateLimitOptions,
} from "./limits/binding.js";
