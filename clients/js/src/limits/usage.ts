/**
 * The types of usage statements, prepaid credits and terms. docs/reference/api.md describes the fields. Times in
 * responses are in milliseconds since the Unix epoch.
 */

import type { Id, Time } from "../util/values.js";
import type { Limit } from "./check.js";

/** A customer of a metered policy. The identifier must not be empty. */
export type Account = { identifier: Id; type: string };

/** The result of a refund. */
export interface RefundResult {
  /** The number of refunded requests, or the largest such number if there are several limits. */
  refunded: number;
  /** The limit names in `amount` that had no effect. Absent if there are none. */
  unmatched?: string[];
  /** What each metered limit has returned, by its name. Absent if no metered limit was refunded. */
  metered?: Record<string, MeteredRefund>;
}

/** What a refund has returned under one metered limit. */
export interface MeteredRefund extends Record<"allowance" | "credits" | "overage", number> {
  /** The part of `credits` that returned to expired grants, and so expired at once. */
  expired: number;
  /** The part of `credits` that returned to revoked grants, and so was revoked at once. */
  revoked: number;
  /** What was billed and requested, but not refunded, because the refund reached a bound on the number of grants. */
  unrefunded: number;
}

/** Selects periods. `limit` is the size of the page. A date, such as `2027-01-31`, refers to a period's last day. */
export interface UsageQuery
  extends Partial<Record<"type" | "status" | "startDate" | "endDate", string>>,
    Partial<Record<"identifier" | "identifierPrefix", Id>>,
    Partial<Record<"startTime" | "endTime", Time>>,
    Paging {
  minPercent?: number;
}
type Paging = { limit?: number | undefined; cursor?: string | undefined };

/** The usage of one metered limit by one identifier in one period. */
export interface UsagePeriod
  extends Record<"type" | "identifier" | "limit" | "timeZone" | "lastDate", string>,
    Record<"startTime" | "endTime" | "admitted" | "refunded" | "total" | "overage" | "corrections", number> {
  status: "open" | "closed";
  /** The identifier's last plan in this period. */
  plan: string | null;
  allowance: number;
  /** `total` is the sum of `paidByAllowance`, `paidByCredits` and `overage`. */
  paidByAllowance: number;
  paidByCredits: number;
  /** The total of each day with usage, keyed by its date. */
  days: Record<string, number>;
  credits?: Record<"opening" | "granted" | "returned" | "used" | "expired" | "revoked" | "closing", number>;
  /** Whether a restore may have lost usage or grants of this period. */
  incomplete: boolean;
  /** The name of the token that recorded usage or a refund after the period had ended. */
  author?: string;
  receipts: string[];
}

/** One page of periods. It has a `cursor` if there may be more. */
export type UsagePage = { periods: UsagePeriod[]; cursor?: string };

/**
 * Credits for the metered limit with the name `limit`. You choose the `id`, such as that of the payment. It must not be
 * a boolean, NaN or an infinity.
 */
export type NewGrant = { id: Id; limit: string; amount: number; expiresTime?: Time | null | undefined };

/** A stored grant. Revocations lower its `amount`. `removed` is what the latest one took from its `balance`. */
export interface Grant extends NewGrant, Record<"originalAmount" | "balance" | "removed" | "createdTime", number> {
  id: string;
  expiresTime?: number | null | undefined;
  /** What the grant has paid, less refunds. */
  used: number;
  state: "active" | "used" | "expired" | "revoked";
}

/** Selects grants. `limit` is the size of the page. */
export type GrantQuery = Pick<UsageQuery, "type" | "identifier" | "limit" | "cursor">;

/**
 * One page of the grants that have a balance. All those of a customer are on one page, in the order of use. Even an
 * empty page has a `cursor` if there may be more.
 */
export type Grants = { grants: (Record<"type" | "identifier", string> & Grant)[]; cursor?: string };

/** The fields of an object in a response, in which a field that is not set is null or absent. */
type Nullable<Fields> = { [Name in keyof Fields]?: Fields[Name] | null };
type PolicyLimit = Limit & { overage?: number; alertPercents?: number[]; alertRemaining?: number[] };
type LimitChange = Pick<PolicyLimit, "requests" | "burst" | "soft" | "alertPercents" | "alertRemaining"> & {
  /** Caps a soft metered limit's overage in each period. `unlimited` removes the cap of the plan or the policy. */
  overage?: number | "unlimited";
};

/** When the calendar periods of an identifier begin. `anchorTime` is a whole second at which one period begins. */
export type BillingPeriod = Nullable<{ anchorTime: number; timeZone: string }>;

/** The terms of an identifier, and the `limits` that result from them. */
export interface Terms extends Record<"type" | "identifier", string> {
  plan: string | null;
  pendingPlan: { plan: string | null; time: number; atPeriodEnd: boolean } | null;
  overrides: Record<string, Nullable<LimitChange & { expiresTime: number }>>;
  /** The identifier's own spending caps, by limit name. */
  caps?: Record<string, { overage: number | "unlimited"; expiresTime: number | null }>;
  block: { expiresTime: number | null } | null;
  billingPeriod: BillingPeriod | null;
  limits: (Nullable<PolicyLimit> & { requests: number })[];
  /** Explains why a change may not have the intended effect, as with a block of a type that has no policy. */
  warning?: string;
}

/** The terms to set or remove. All others stay unchanged. No field may be null, undefined or empty. */
export interface TermsChange {
  /** The plan that applies from now on. */
  plan?: string;
  /** A later change of plan: by default at the end of the period, and to the policy's own limits. */
  pendingPlan?: { plan?: string | null; time?: Time };
  /** When periods begin. `anchorTime` is rounded down to the second, so `new Date()` starts a period now. */
  billingPeriod?: { anchorTime?: Time; timeZone?: string };
  /**
   * Changes by limit name. `overage` sets the spending cap, and the other fields replace the limit's previous override.
   * Both take the `expiresTime`. The cap is a term of its own: replacing or removing the override leaves it in place.
   */
  overrides?: Record<string, Nullable<LimitChange & { expiresTime: Time }>>;
  /** Denies all checks and reservations, by default until the block is removed. */
  block?: Nullable<{ expiresTime: Time }>;
  remove?: readonly ("plan" | "pendingPlan" | "billingPeriod" | "block")[];
  /** The names of the limits whose overrides to remove. Their spending caps stay. */
  removeOverrides?: readonly string[];
  /** The names of the limits whose spending caps to remove, so that those of the plan or the policy apply again. */
  removeCaps?: readonly string[];
  /**
   * Allows a change of the billing period that ends an open metered period, or an override that makes a permanent
   * spending cap temporary, makes a hard limit soft, or enforces a concurrency limit.
   */
  confirm?: boolean | undefined;
}
