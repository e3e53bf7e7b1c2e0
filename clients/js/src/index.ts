/** tallykeep: Durable Objects bindings, rate limits and audit logging on a cluster of your own. */

export { durableObjects, type GuideBindings, type StubOf } from "./durable-objects.js";
export { TallykeepError } from "./error.js";
export type { DurableObjectId } from "./id.js";
export { type CountOptions, LimiterStub } from "./limiter-stub.js";
export type {
  DurableObjectNamespace,
  GetDurableObjectOptions,
  NewUniqueIdOptions,
} from "./namespace.js";
export { networkOf } from "./network.js";
export type {
  BindingOptions,
  BindingsOptions,
  ClassName,
  DurableObjectsOptions,
} from "./options.js";
export type { DurableObjectStub } from "./stub.js";
export { type AuditEntry, type AuditResult, flushAudit, logAudit } from "./audit.js";
export {
  type AuditFilter,
  type AuditPage,
  type AuditQuery,
  exportAudit,
  type ExportFormat,
  type LoggedEntry,
  queryAudit,
  readAudit,
} from "./audit-reader.js";
export type { AuditLoggerEnv, FetchNamespace, RateLimiterEnv, WaitUntil } from "./env.js";
export type { LimitResult, RateLimitConfig, RateLimitResult } from "./check.js";
export { chargeRateLimit, checkRateLimit, refundRateLimit, resetRateLimit } from "./rate-limit.js";
export {
  rateLimitHeaders,
  type RateLimitHeadersOptions,
  type StandardHeaders,
} from "./rate-limit-headers.js";
export {
  checkRateLimits,
  type RateLimitCheck,
  Reservation,
  type ReservationOptions,
  type ReservationResult,
  reserveRateLimit,
} from "./reservation.js";
export {
  type RateLimit,
  rateLimitBinding,
  type RateLimitBindingOptions,
  type RateLimitOptions,
} from "./rate-limit-binding.js";
