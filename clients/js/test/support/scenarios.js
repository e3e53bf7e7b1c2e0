/**
 * Runs a scenario from tests/data/scenarios.json. This module has no imports, so that it also works in workerd, Deno
 * and Bun.
 */

/** The client methods that accept a Worker's execution context, `ctx`. */
const DECISIONS = ["check", "checkAll", "reserve", "reserveAll"];
/** The error that the `fail` step throws inside `reservation.run`. */
const FAILURE = new Error("the work failed");

/**
 * Runs the steps of a scenario with a new random identifier. Throws if a step's result differs from its expected
 * result.
 * @param killLeader An async function that kills the cluster's leader. Only the step `loseLeader` calls it.
 * @param ctx The execution context of the current request, if the scenario runs in a Worker.
 */
export function runScenario(client, steps, { killLeader, ctx } = {}) {
  return runSteps(steps, { client, killLeader, ctx, identifier: crypto.randomUUID(), reservations: {} });
}

async function runSteps(steps, run) {
  for (const step of steps) {
    for (let time = 0; time < (step.times ?? 1); time++) await runStep(step, run);
  }
}

async function runStep(step, run) {
  const mismatch = (description, cause) => new Error(`${JSON.stringify(step)}: ${description}`, { cause });
  let result;
  try {
    result = await perform(step, run);
  } catch (error) {
    if (step.error !== undefined && step.error === (error instanceof TypeError ? "argument" : error.code)) return;
    throw mismatch(`threw ${error}`, error);
  }
  if (step.error !== undefined) throw mismatch("did not throw");
  result?.periods?.sort((a, b) => a.limit.localeCompare(b.limit));
  if (step.expect !== undefined && !matches(result, step.expect)) throw mismatch(`returned ${JSON.stringify(result)}`);
  if (step.as !== undefined) run.reservations[step.as] = result.reservation;
}

async function perform({ call, on, args = {}, steps = [] }, run) {
  const { client, identifier, ctx } = run;
  if (call === "sleep") return new Promise((resolve) => setTimeout(resolve, args.durationMs));
  if (call === "handOver") return { reservation: client.reservation(run.reservations[on].id, { ctx }) };
  if (call === "finish") return run.reservations[on].run(() => runSteps(steps, run));
  if (on !== undefined) return useReservation(run.reservations[on], call, args);
  if (call === "loseLeader") return loseLeader(args, steps, run);
  const { idempotencyKey, checks, ...fields } = JSON.parse(JSON.stringify(args).replaceAll("$", identifier));
  const key = idempotencyKey === undefined ? {} : { idempotencyKey: identifier + idempotencyKey };
  if (call === "log") return client.log({ userId: identifier, ...fields }, key);
  if (call === "query") return client.query({ userId: identifier, ...fields });
  const subject = checks === undefined ? { identifier } : { checks: checks.map((check) => ({ identifier, ...check })) };
  return client[call]({ ...subject, ...fields, ...key, ...(DECISIONS.includes(call) && { ctx }) });
}

async function useReservation(reservation, call, { cost }) {
  if (call === "failToConfirm") return reservation.run(() => Promise.reject(FAILURE)).catch((error) => error);
  if (call !== "fail") return reservation[call](cost);
  const thrown = await reservation.run(() => Promise.reject(FAILURE)).catch((error) => error);
  if (thrown !== FAILURE) throw new Error(`the scope did not rethrow its error, but ended with ${thrown}`);
}

async function loseLeader({ callers, rounds }, steps, run) {
  let killed;
  const call = async () => {
    for (let round = 0; round < rounds; round++) {
      // On a fast machine, all rounds of calls could finish before the leader dies. Make the last round wait for the
      // kill, so that some calls always experience the failover.
      if (round === rounds - 1) await killed;
      await runSteps(steps, { ...run, reservations: {} });
      killed ??= run.killLeader();
    }
  };
  await Promise.all(Array.from({ length: callers }, call));
  await killed;
}

function matches(actual, expected) {
  if (expected === null) return actual === undefined || actual === null;
  if (typeof expected !== "object") return actual === expected;
  if (Array.isArray(expected) && actual?.length !== expected.length) return false;
  if ("min" in expected) return typeof actual === "number" && expected.min <= actual && actual <= expected.max;
  return Object.entries(expected).every(([name, one]) => matches(actual?.[name], one));
}
