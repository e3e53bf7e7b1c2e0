/** The client: rate limits, credits and the audit log of one cluster (docs/reference/client-behaviour.md). */

import { type AuditCounts, type CountQuery, countEntries } from "./audit/count.js";
import { serializeEntry } from "./audit/entry.js";
import { type AuditEntry, type AuditLog, type AuditResult, getLog, validateEntry } from "./audit/log.js";
import type { AuditExport, AuditPage, AuditQuery, ExportQuery, FeedPage, FeedQuery } from "./audit/reader.js";
import { exportEntries, readPage } from "./audit/reader.js";
import type { WaitUntil } from "./env.js";
import { expectField, parseReply } from "./error.js";
import { buildEntryFields, type EntryOption } from "./limits/attached-entry.js";
import { ACCOUNT_FIELDS, GRANT_QUERY_FIELDS, USAGE_QUERY_FIELDS } from "./limits/billing.js";
import { parseAccount, parseGrant, parseQuery, parseTermsChange } from "./limits/billing.js";
import type { Check, Cost, Limits, RateLimitResult } from "./limits/check.js";
import { buildCheck, parseResult, validateCost } from "./limits/check.js";
import { DEFAULT_TTL_MS } from "./limits/fallback.js";
import { type DecisionBody, getRouteLimiter, type Limiter, type Resolve } from "./limits/limiter.js";
import { networkOf } from "./limits/network.js";
import { Reservation, type ReservationResult, TTL_MS_MAX } from "./limits/reservation.js";
import type { Account, Grant, Grants, NewGrant, RefundResult, Terms, TermsChange } from "./limits/usage.js";
import type { GrantQuery, UsagePage, UsageQuery } from "./limits/usage.js";
import { type WaitOptions, WaitQueues } from "./limits/waiting.js";
import { type ClientOptions, parseOptions, validateToken } from "./options.js";
import { Batcher } from "./transport/batcher.js";
import { type BindingRoute, Cluster } from "./transport/cluster.js";
import {
  mergeOptions,
  rejectAbsentValues,
  rejectExtraOptions,
  rejectUnknownOptions,
  validateChoice,
  validateInteger,
  validateName,
} from "./util/validate.js";
import { type Id, parseTime, type Time } from "./util/values.js";

/** Whose count a call refers to. */
export interface Subject {
  /**
   * The user, address or key. It may be untrusted input: one that is not a valid name (over 512 bytes, or with control
   * characters) is counted under a name derived from it, and an empty one as `-`.
   */
  identifier: Id;
  /** A name that you choose. Calls with the same type, identifier and limit share a count. It is optional with `limits`. */
  type?: string | undefined;
}

/** A request to count. */
export interface RateLimitCheck extends Subject {
  /**
   * A limit, or 1 to 8 limits with different names or windows: the request is counted in all of them, or in none. By
   * default, the cluster applies its stored policy for `type` (`tallykeep policy`). If that policy has a metered limit,
   * a call with `limits` fails with the code `metered_policy`, because it would not be billed.
   */
  limits?: Limits | undefined;
  /**
   * The number of requests to count, 1 by default, or a number for each limit name, such as `{ tokens: 1800 }`. Limits
   * that the object omits count 1, unless they are metered: those are skipped. A cost of 0 only tests whether a request
   * would be allowed. The cost may be untrusted input: a fraction is rounded up, and a check is denied if its cost is
   * negative, not a number, over the limit, or names an unknown limit. The client then logs why, at most every 10 s.
   */
  cost?: Cost | undefined;
}

export interface KeyOption {
  /** A key of 1 to 255 printable ASCII characters. The cluster applies all calls with the same key once. */
  idempotencyKey?: string | undefined;
}

export interface ContextOption {
  /** In a Worker, the handler's `ctx`. It lets the client finish its background work after the response. */
  ctx?: WaitUntil | undefined;
}

/** The options of all calls that decide a request. */
export interface DecisionOptions extends WaitOptions, KeyOption, ContextOption {}

export interface ReserveOptions extends DecisionOptions {
  /**
   * How long the reservation stays open, unless `run` renews it: 1 to 86,400,000 (a day), 60,000 by default. It may
   * expire up to an eighth later.
   */
  ttlMs?: number | undefined;
  /** What happens on expiry: `release`, the default, refunds the requests, and `charge` leaves them counted. */
  onExpiry?: "release" | "charge" | undefined;
}

export interface TimeOption {
  /** A time up to 35 days back. Only metered limits change, in that period. */
  time?: Time | undefined;
}

type CorrectionOptions = TimeOption & KeyOption;
type CheckList<Item = RateLimitCheck> = { checks: readonly Item[] };

/** Maximum number of checks in an atomic batch. */
const CHECKS_MAX = 16;
const CHECK_FIELDS = ["identifier", "type", "limits", "cost"];
const BILLED_FIELDS = [...CHECK_FIELDS, "entry"];
const KEY_FIELDS = ["idempotencyKey"] as const;
const DECISION_FIELDS = ["waitMs", "signal", ...KEY_FIELDS, "ctx"] as const;
const RESERVE_FIELDS = [...DECISION_FIELDS, "ttlMs", "onExpiry"] as const;
const CORRECTION_FIELDS = ["time", ...KEY_FIELDS] as const;
const SINGLE_DECISION_FIELDS = [...BILLED_FIELDS, ...DECISION_FIELDS];
const SINGLE_RESERVE_FIELDS = [...CHECK_FIELDS, ...RESERVE_FIELDS];
const CHARGE_FIELDS = [...BILLED_FIELDS, ...CORRECTION_FIELDS];

/** The key of a client's limiter. It is registered, because an adapter may come from the package's other build. */
const LIMITER = Symbol.for("tallykeep-client.limiter");

/**
 * Returns the limiter of a client, for the integrations of this package.
 * @throws {TypeError} if `client` is not a {@link Client}.
 */
export function getLimiter(client: Client): Limiter {
  const limiter = (client as { [LIMITER]?: Limiter } | undefined)?.[LIMITER];
  if (limiter === undefined) throw new TypeError("client must be a Client");
  return limiter;
}

/**
 * A client of a tallykeep cluster. Create it once: it keeps the connections, the state of the nodes, and the counters
 * of the `fallback`. Concurrent calls are sent in batches.
 *
 * A call's options, such as `idempotencyKey`, are its second argument. Except in the calls for audit entries, they may
 * be fields of the first argument instead.
 *
 * All calls throw a `TypeError` for an invalid argument or an unknown option, and a `TallykeepError` if the cluster
 * rejects the call or, as with an invalid token or an untrusted certificate, the client is misconfigured. During an
 * outage, the `fallback` option decides checks and reservations. All other calls throw then, although they may have
 * been applied: retry them with an `idempotencyKey`.
 */
export class Client {
  readonly #limiter: Limiter;
  readonly #logBinding: string | undefined;
  readonly #logRoute: BindingRoute;
  readonly #log: AuditLog;
  readonly #entries: Batcher;
  readonly #waitQueues = new WaitQueues();

  /**
   * Does no I/O.
   * @throws {TypeError} that names the invalid option.
   */
  constructor(options: ClientOptions = {}) {
    rejectExtraOptions(arguments, 1);
    const cluster = new Cluster(parseOptions(options));
    const { limiterBinding, logBinding, scriptName } = cluster.settings;
    this.#limiter = getRouteLimiter(cluster.getRoute(limiterBinding, scriptName));
    this.#logBinding = logBinding;
    this.#logRoute = cluster.getRoute(logBinding, scriptName);
    this.#log = getLog(this.#logRoute);
    this.#entries = new Batcher(this.#logRoute, "entries");
    Object.defineProperty(this, LIMITER, { value: this.#limiter });
  }

  /**
   * Counts a request if it is within its limits. If the fallback decides, the result has `counted: false`, and metered
   * usage is reported to the cluster later. A Worker must pass `ctx` for that.
   */
  check(request: RateLimitCheck & EntryOption & DecisionOptions, options?: DecisionOptions): Promise<RateLimitResult> {
    try {
      rejectExtraOptions(arguments, 2);
      const check = parseCheck(request, SINGLE_DECISION_FIELDS, this.#logBinding);
      if (check.config !== undefined) check.strict = true;
      return this.#decide(check, mergeOptions(request, options, DECISION_FIELDS));
    } catch (error) {
      // This method is not async, because that would allocate a second promise for each check.
      return Promise.reject(error);
    }
  }

  /** Counts 1 to 16 checks atomically, such as those of a user and a company: all of them, or none if any is denied. */
  async checkAll(
    request: CheckList<RateLimitCheck & EntryOption> & DecisionOptions,
    options?: DecisionOptions,
  ): Promise<RateLimitResult> {
    rejectExtraOptions(arguments, 2);
    const checks = parseChecks(request, DECISION_FIELDS, BILLED_FIELDS, this.#logBinding);
    return this.#decide({ checks, atomic: true }, mergeOptions(request, options, DECISION_FIELDS));
  }

  /** Like {@link check}, but `cost` is an estimate. Commit the real cost with the result's `reservation`. */
  async reserve(request: RateLimitCheck & ReserveOptions, options?: ReserveOptions): Promise<ReservationResult> {
    rejectExtraOptions(arguments, 2);
    const check = parseCheck(request, SINGLE_RESERVE_FIELDS);
    return await this.#reserve(check, [check], mergeOptions(request, options, RESERVE_FIELDS));
  }

  /** Like {@link checkAll}, but the checks share one reservation. */
  async reserveAll(request: CheckList & ReserveOptions, options?: ReserveOptions): Promise<ReservationResult> {
    rejectExtraOptions(arguments, 2);
    const checks = parseChecks(request, RESERVE_FIELDS, CHECK_FIELDS);
    return await this.#reserve({ checks }, checks, mergeOptions(request, options, RESERVE_FIELDS));
  }

  /** Returns a handle for a reservation, such as a queued job's. Use a new handle for each run of the job. */
  reservation(id: string, options: ContextOption = {}): Reservation {
    rejectExtraOptions(arguments, 2);
    rejectUnknownOptions(options, ["ctx"]);
    validateName("id", id);
    return new Reservation(this.#limiter, id, [], options.ctx);
  }

  /**
   * Counts the whole `cost`, even beyond the limit, so `allowed` is always true. Use it for a cost that is known only
   * afterwards. A cost that is negative or not a number is an invalid argument.
   */
  async charge(
    request: RateLimitCheck & EntryOption & CorrectionOptions,
    options?: CorrectionOptions,
  ): Promise<RateLimitResult> {
    rejectExtraOptions(arguments, 2);
    rejectUnknownOptions(request, CHARGE_FIELDS);
    // A charge is never denied, so an invalid cost is an error.
    const check = parseCheck({ ...request, cost: undefined }, CHARGE_FIELDS, this.#logBinding);
    const { time, idempotencyKey } = parseCorrectionOptions(request, options);
    // The cluster would ignore the time, like any unknown field of a request with its own limits.
    if (time !== undefined && check.config) throw new TypeError("a charge with a time must not have limits");
    const json = JSON.stringify({ ...check, cost: validateCost("cost", request.cost), time });
    return parseResult("charge", await this.#limiter.charges.call(json, idempotencyKey));
  }

  /**
   * Refunds requests, but never more than were counted. Windows do not change. `amount` is a number for each limit
   * name, or one number for all limits if that lowers at most one metered limit. A refund that would lower a bill
   * fails with `scope_missing`, unless the token has the scope `billing`.
   */
  async refund(
    request: Subject & { amount: Cost } & EntryOption & CorrectionOptions,
    options?: CorrectionOptions,
  ): Promise<RefundResult> {
    rejectExtraOptions(arguments, 2);
    rejectUnknownOptions(request, ["identifier", "type", "amount", "entry", ...CORRECTION_FIELDS]);
    const { time, idempotencyKey } = parseCorrectionOptions(request, options);
    const entry = buildEntryFields(request.entry, this.#logBinding);
    const body = { ...parseAccount(request), amount: validateCost("amount", request.amount), time, ...entry };
    return expectField("refund", await this.#limiter.route.post("/refund", body, idempotencyKey), "refunded");
  }

  /**
   * Resets the unmetered counts, or only those of the limit named `limit`, in this process and in the cluster. With a
   * `type`, an IP address also stands for its `networkOf`. Returns whether the cluster had such a count.
   */
  async reset(request: Subject & { limit?: string } & KeyOption, options?: KeyOption): Promise<boolean> {
    rejectExtraOptions(arguments, 2);
    rejectUnknownOptions(request, ["identifier", "type", "limit", "idempotencyKey"]);
    rejectAbsentValues(request, ["identifier", "type", "idempotencyKey"]);
    const keyOption = mergeOptions(request, options, KEY_FIELDS);
    const check = { ...buildCheck(request.identifier, request.type), limit: request.limit };
    const { fallback, route } = this.#limiter;
    fallback.counts.reset(check, request.limit);
    const network = check.type === undefined ? "unknown" : networkOf(check.identifier);
    if (network !== "unknown") fallback.counts.reset({ ...check, identifier: network }, request.limit);
    const response = await route.cluster.send(route.buildPost("/reset", JSON.stringify(check), keyOption));
    expectField("reset", parseReply(response), "success");
    return response.header("x-ratelimit-existed") === "true";
  }

  /** Returns one page of metered usage. The token needs the scope `read` or `billing`. */
  async queryUsage(query: UsageQuery = {}): Promise<UsagePage> {
    rejectExtraOptions(arguments, 1);
    const reply = await this.#limiter.route.read("/usage", parseQuery(query, USAGE_QUERY_FIELDS));
    return expectField("usage query", reply, "periods");
  }

  /** Grants credits. Repeating a grant changes nothing. The token needs the scope `billing`. */
  async grant(grant: Account & NewGrant): Promise<Grant> {
    rejectExtraOptions(arguments, 1);
    const body = parseGrant(grant, ["limit", "expiresTime"]);
    return expectField("grant", await this.#limiter.route.post("/grants", body), "id");
  }

  /** Lowers a grant to `amount`, 0 by default. It can be repeated. The token needs the scope `billing`. */
  async revokeGrant(grant: Account & { id: Id; amount?: number }): Promise<Grant> {
    rejectExtraOptions(arguments, 1);
    const body = parseGrant(grant);
    rejectAbsentValues(body);
    return expectField("revocation", await this.#limiter.route.post("/grants/revoke", body), "id");
  }

  /** Returns one page of the credits of one or all customers. The token needs the scope `read` or `billing`. */
  async listGrants(query: GrantQuery = {}): Promise<Grants> {
    rejectExtraOptions(arguments, 1);
    const reply = await this.#limiter.route.read("/grants", parseQuery(query, GRANT_QUERY_FIELDS));
    return expectField("grant query", reply, "grants");
  }

  /** Returns the terms of an identifier. The token needs the scope `read` or `billing`. */
  async getTerms(account: Account): Promise<Terms> {
    rejectExtraOptions(arguments, 1);
    rejectUnknownOptions(account, ACCOUNT_FIELDS);
    return expectField("query of terms", await this.#limiter.route.read("/terms", parseAccount(account)), "limits");
  }

  /**
   * Changes terms atomically, and returns all of them. The token needs the scope `billing`, or `admin` for overrides and
   * blocks of a type without a metered limit.
   */
  async changeTerms(change: Account & TermsChange & KeyOption, options?: KeyOption): Promise<Terms> {
    rejectExtraOptions(arguments, 2);
    const body = parseTermsChange(change);
    const { idempotencyKey } = mergeOptions(change, options, KEY_FIELDS);
    const reply = await this.#limiter.route.post("/terms", body, idempotencyKey);
    return expectField("change of terms", reply, "limits");
  }

  /** Logs an entry, and returns its id once it is durable. */
  async log(entry: AuditEntry, options: KeyOption = {}): Promise<string> {
    rejectExtraOptions(arguments, 2);
    rejectUnknownOptions(options, KEY_FIELDS);
    validateEntry(entry);
    const reply = await this.#entries.call(serializeEntry(entry), options.idempotencyKey);
    return expectField<{ id: string }>("entry", reply, "id").id;
  }

  /**
   * Logs an entry that the caller need not wait for. Resolves when the entry is durable, and at the latest after the
   * timeout. Never rejects. During an outage, the entry is marked as pending on the console, and resent for up to five
   * minutes. If it is given up, it is written there as plain JSON. A Worker resends it only with `ctx`, for up to 25 s.
   *
   * @throws {TypeError} synchronously, if the entry lacks `type` or `action`, or an option is unknown.
   */
  logInBackground(entry: AuditEntry, options: ContextOption = {}): Promise<AuditResult> {
    rejectExtraOptions(arguments, 2);
    rejectUnknownOptions(options, ["ctx"]);
    return this.#log.add(entry, options.ctx);
  }

  /** Returns one page of the audit entries that match the query. The token needs the scope `read`. */
  async query(query: AuditQuery = {}): Promise<AuditPage> {
    rejectExtraOptions(arguments, 1);
    return readPage(this.#logRoute, "query", query);
  }

  /**
   * Counts all matching entries, and adds up the whole numbers at the path `sum`.
   * @throws {TypeError} if an option is invalid.
   * @throws {TallykeepError} during an outage, or if the cluster rejects the request.
   */
  async count(query: CountQuery = {}): Promise<AuditCounts> {
    rejectExtraOptions(arguments, 1);
    return countEntries(this.#logRoute, query);
  }

  /**
   * Returns the next entries that match the query, in commit order. The error's code is `cursor_expired` or
   * `foreign_cursor` if the feed cannot continue at the cursor.
   */
  async readFeed(query: FeedQuery = {}): Promise<FeedPage> {
    rejectExtraOptions(arguments, 1);
    return readPage(this.#logRoute, "feed", query, Number(query.waitMs ?? 0));
  }

  /**
   * Streams all matching entries from one snapshot of the log. Numbers keep the form in which they were logged. If the
   * export is interrupted, the stream fails with an error.
   */
  async export(query: ExportQuery = {}): Promise<AuditExport> {
    rejectExtraOptions(arguments, 1);
    return exportEntries(this.#logRoute, query);
  }

  /** Replaces the API token. A request that was already sent keeps the old token. */
  setToken(token: string): void {
    rejectExtraOptions(arguments, 1);
    validateToken(token);
    this.#logRoute.cluster.token = token;
  }

  /**
   * Waits for the commits, releases, background entries and reports of the fallback's usage so far. If the cluster
   * acknowledges nothing for a timeout, the rest is written to the console.
   */
  async flush(): Promise<void> {
    rejectExtraOptions(arguments, 0);
    await Promise.all([this.#limiter.flush(), this.#log.outbox.flush()]);
  }

  /**
   * Commits what each running `Reservation.run` has recorded, and then flushes. Call it before the program exits. A
   * `run` of a handle from {@link reservation} only stops renewing, and still commits if it succeeds.
   */
  async close(): Promise<void> {
    rejectExtraOptions(arguments, 0);
    for (const abort of this.#limiter.settlements.runningCallbacks) void abort();
    await this.flush();
  }

  #decide(body: DecisionBody, options: DecisionOptions): Promise<RateLimitResult> {
    if (options.waitMs === undefined && options.signal === undefined) return this.#sendCheck(body, options);
    return this.#waitQueues.waitForTurn(body, options, this.#sendCheck.bind(this, body, options));
  }

  #sendCheck(body: DecisionBody, options: DecisionOptions): Promise<RateLimitResult> {
    return new Promise((resolve, reject) => this.#limiter.decide(body, options, resolve, reject));
  }

  #reserve(subject: DecisionBody, checks: readonly Check[], options: ReserveOptions): Promise<ReservationResult> {
    const { ttlMs = DEFAULT_TTL_MS, onExpiry, ctx } = options;
    validateInteger("ttlMs", ttlMs, 1, TTL_MS_MAX);
    if (onExpiry !== undefined) validateChoice("onExpiry", onExpiry, ["release", "charge"]);
    const body = { ttlMs, onExpiry, ...subject };
    const limiter = this.#limiter;
    const wake = () => this.#waitQueues.wake(body, ctx);
    const sendReservation = () =>
      new Promise<ReservationResult>((resolve, reject) => {
        const lifetime = { sentMs: performance.now(), leftMs: ttlMs };
        const addReservation: Resolve = (result: RateLimitResult & { reservation?: Reservation }, held) => {
          if (result.allowed) result.reservation = new Reservation(limiter, held!, checks, ctx, lifetime, wake);
          resolve(result as ReservationResult);
        };
        limiter.decide(body, options, addReservation, reject);
      });
    if (options.waitMs === undefined && options.signal === undefined) return sendReservation();
    // The caller may repeat its key to get the same reservation, which must then still be open.
    if (options.idempotencyKey !== undefined) return this.#waitQueues.waitForTurn(body, options, sendReservation);
    const release = async (late: Promise<ReservationResult>) => (await late).reservation?.release();
    return this.#waitQueues.waitForTurn(body, options, sendReservation, (late) =>
      limiter.settlements.expect(release(late), ctx),
    );
  }
}

/** @param known The fields that the argument may have. A misspelled `limits` or `cost` would change the count. */
function parseCheck(check: RateLimitCheck & EntryOption, known: readonly string[], logBinding?: string): Check {
  rejectUnknownOptions(check, known);
  const { identifier, type, limits, cost } = check;
  if (type === undefined && limits === undefined) throw new TypeError("a check needs a type, or limits");
  const built = buildCheck(identifier, type, limits, cost);
  return check.entry === undefined ? built : { ...built, ...buildEntryFields(check.entry, logBinding) };
}

function parseChecks(
  options: CheckList,
  fields: readonly string[],
  checkFields: readonly string[],
  logBinding?: string,
): Check[] {
  rejectUnknownOptions(options, ["checks", ...fields]);
  const { checks } = options;
  if (!Array.isArray(checks) || checks.length === 0 || checks.length > CHECKS_MAX) {
    throw new TypeError(`checks must be an array of 1 to ${CHECKS_MAX} checks`);
  }
  return checks.map((check) => parseCheck(check, checkFields, logBinding));
}

function parseCorrectionOptions(request: CorrectionOptions, options: CorrectionOptions | undefined) {
  const { time, idempotencyKey } = mergeOptions(request, options, CORRECTION_FIELDS);
  return { time: time === undefined ? undefined : parseTime("time", time), idempotencyKey };
}
