/**
 * Performs one call on a namespace. The same code runs on native bindings in workerd, and on this package's in Node.
 *
 * A call is `{ object, by?, method, path, headers?, body? }`, where `object` is `{ binding, name }` or `{ binding, id
 * }`. `by` selects how the stub is obtained: `name` (`idFromName`, then `get`), `getByName`, `string` (`idFromString`),
 * or `foreign` (`get` with an id of the other namespace).
 */

const OTHER = { RATE_LIMITER: "AUDIT_LOGGER", AUDIT_LOGGER: "RATE_LIMITER" };

export async function perform(env, { object, by = "name", method, path, headers, body }) {
  try {
    const stub = getStub(env, object, by);
    const response = await stub.fetch(`https://conformance${path}`, { method, headers, body });
    const responseHeaders = Object.fromEntries(response.headers);
    // If the client generated the idempotency key, this header only means that it resent a slow request, so ignore it.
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
