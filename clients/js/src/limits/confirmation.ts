/** Extends reservations, and confirms a queued job's reservation before each run (docs/guide/model-tokens.md). */

import { expectField, hasCode, isUndecided, parseReply, type Reply, ReservationError } from "../error.js";
import type { BindingRoute } from "../transport/cluster.js";
import { parseResult } from "./check.js";
import { denyForNow, type Fallback } from "./fallback.js";
import type { Lifetime } from "./renewal.js";

/** Returns the lifetime of the confirmed reservation, which is 0 if the fallback lets the work begin. */
export async function confirm(route: BindingRoute, fallback: Fallback, id: string): Promise<Lifetime> {
  try {
    return await renewOrReadmit(route, id);
  } catch (error) {
    if (isUndecided(error) && route.cluster.settings.fallback === "allow") {
      fallback.warnings.recordUnconfirmedJob(error);
      return { sentMs: performance.now(), leftMs: 0 };
    }
    if (!hasCode(error, "reservation_settled")) throw explainFailure(id, error);
  }
  // No fallback applies any more, because the work could not be billed.
  const state = await readSettledState(route, id).catch((error) => Promise.reject(explainFailure(id, error)));
  throw new ReservationError(id, state);
}

/** Renews a reservation, or has an expired one checked again. */
export async function renewOrReadmit(route: BindingRoute, id: string, signal?: AbortSignal): Promise<Lifetime> {
  // Unlike `/confirm`, a renewal succeeds even if the cluster's disks are almost full.
  try {
    return await extend(route, id, {}, signal);
  } catch (error) {
    if (!hasCode(error, "reservation_expired")) throw error;
  }
  try {
    const sentMs = performance.now();
    const reply = await post(route, `${locate(id)}/confirm`, {}, signal);
    if (reply.status === 200) return parseLifetime(reply, sentMs);
    const result = parseResult("check", reply);
    throw new ReservationError(id, "denied", result.reason, result);
  } catch (error) {
    // No fallback applies to a full quota, because the reservation is known to have expired.
    if (isUndecided(error) && error.status === 507) throw explainFailure(id, error);
    throw error;
  }
}

/** Without `ttlMs`, the cluster uses the reservation's own ttl, and never moves the expiry closer. */
export async function extend(
  route: BindingRoute,
  id: string,
  body: { ttlMs?: number },
  signal?: AbortSignal,
): Promise<Lifetime> {
  const sentMs = performance.now();
  return parseLifetime(await post(route, `${locate(id)}/extend`, body, signal), sentMs);
}

/** Returns how a reservation has ended that is known to be settled. A `failed` commit counts as a release. */
export async function readSettledState(route: BindingRoute, id: string): Promise<"committed" | "released"> {
  const reply = await route.read(locate(id));
  const { state, failed } = expectField<{ state: string; failed?: boolean }>("query of a reservation", reply, "state");
  return state === "committed" && !failed ? "committed" : "released";
}

function explainFailure(id: string, error: unknown): unknown {
  if (isUndecided(error)) return new ReservationError(id, "denied", error.message, denyForNow());
  return hasCode(error, "unknown_reservation") ? new ReservationError(id, "unknown") : error;
}

async function post(route: BindingRoute, path: string, body: object, signal: AbortSignal | undefined): Promise<Reply> {
  return parseReply(await route.cluster.send({ ...route.buildPost(path, JSON.stringify(body)), signal }));
}

function parseLifetime(reply: Reply, sentMs: number): Lifetime {
  return { sentMs, leftMs: expectField<{ expiresInMs: number }>("extension", reply, "expiresInMs").expiresInMs };
}

function locate(id: string): string {
  return `/reservations/${encodeURIComponent(id)}`;
}
