/** tallykeep: rate limits, prepaid credits and audit logging on a cluster of your own. */

export { Client } from "./client.js";
export type { ContextOption, DecisionOptions, KeyOption, RateLimitCheck, ReserveOptions } from "./client.js";
export type { Subject, TimeOption } from "./client.js";
export type { ClientOptions } from "./options.js";
export type { Id, Time } from "./util/values.js";
export { ReservationError, TallykeepError } from "./error.js";
export type { Cost, Limits, RateLimitConfig } from "./limits/check.js";
export type { DenialReason, GuideResult, LimitResult, RateLimitResult } from "./limits/check.js";
export type { Reservation, ReservationResult } from "./limits/reservation.js";
export type { WaitOptions } from "./limits/waiting.js";
export type * from "./limits/usage.js";
export { rateLimitHeaders, type RateLimitHeadersOptions, type StandardHeaders } from "./limits/headers.js";
export { networkOf } from "./limits/network.js";
export * from "./limits/binding.js";
export type { AuditCounts, CountQuery, GroupCount } from "./audit/count.js";
export type { EntryOption } from "./limits/attached-entry.js";
export type { AuditEntry, AuditResult } from "./audit/log.js";
export type { AuditExport, AuditGap } from "./audit/reader.js";
export type { AuditFilter, AuditPage, AuditQuery, ExportQuery, LoggedEntry } from "./audit/reader.js";
export type { FeedPage, FeedQuery } from "./audit/reader.js";
export { checkRateLimit, logAudit } from "./guide.js";
export type { AuditLoggerEnv, FetchNamespace, RateLimiterEnv, WaitUntil } from "./env.js";
export * from "./durable-objects/bindings.js";
export type { DurableObjectId } from "./durable-objects/id.js";
export { type CountOptions, LimiterStub } from "./durable-objects/limiter-stub.js";
export type {
  DurableObjectNamespace,
  GetDurableObjectOptions,
  NewUniqueIdOptions,
} from "./durable-objects/namespace.js";
export type { DurableObjectStub } from "./durable-objects/stub.js";
