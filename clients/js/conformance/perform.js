/**
 * Sends one call to a Durable Object. This code runs both in workerd, with native bindings, and in Node, with the
 * bindings of tallykeep-client.
 *
 * A call is `{ object, by?, method, path, headers?, body? }`.
 * `object` is `{ binding, name }` or `{ binding, id }`.
 *
 * `by` selects how the stub is obtained:
 * - `name` calls `idFromName`, and then `get`.
 * - `getByName` calls `getByName`.
 * - `string` converts the id to a string, and parses it with `idFromString`.
 * - `foreign` calls `get` with an id from the wrong namespace.
 */

const OTHER = { RATE_LIMITER: "AUDIT_LOGGER", AUDIT_LOGGER: "RATE_LIMITER" };

export async function perform(env, { object, by = "name", method, path, headers, body }) {
  try {
    const stub = getStub(env, object, by);
    const response = await stub.fetch(`https://conformance${path}`, { method, headers, body });
    const responseHeaders = Object.fromEntries(response.headers);
    // The client may resend any slow request, so `Idempotency-Replayed` can appear by chance. Keep that header only if
    // the test set its own idempotency key.
    if (headers?.["Idempotency-Key"] === undefined) delete responseHeaders["idempotency-replayed"];
    return {
      id: stub.id.toString(),
      status: response.status,
      headers: responseHeaders,
      body: await response.text(),
    };
  } catch (error) {
    return { threw: `${error.name}: ${error.message}` };
  }
}

function getStub(env, { binding, name, id }, by) {
  const namespace = env[binding];
  if (id !== undefined) return namespace.get(namespace.idFromString(id));
  if (by === "getByName") return namespace.getByName(name);
  if (by === "foreign") return namespace.get(env[OTHER[binding]].idFromName(name));
  const namedId = namespace.idFromName(name);
  return namespace.get(by === "string" ? namespace.idFromString(namedId.toString()) : namedId);
}
