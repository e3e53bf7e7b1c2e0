/** Object namespaces, such as `env.RATE_LIMITER`. */

import type { BindingRoute } from "../transport/cluster.js";
import { type DurableObjectId, IdFactory, ObjectId, argumentTypeError, setClassName } from "./id.js";
import { objectPath } from "./path.js";
import type { DurableObjectStub, ObjectStub } from "./stub.js";

/** The constructor of a binding's stubs. */
export type StubClass<Stub extends ObjectStub = ObjectStub> = new (
  ...args: ConstructorParameters<typeof ObjectStub>
) => Stub;

/** Options of `get` and `getByName`. They are accepted for compatibility, and have no effect. */
export interface GetDurableObjectOptions {
  /** Where Cloudflare would place the object. tallykeep ignores this hint. */
  locationHint?: string;
}

/** Options of `newUniqueId`. */
export interface NewUniqueIdOptions {
  /** Not supported: setting a jurisdiction throws, as in workerd. */
  jurisdiction?: string;
}

/**
 * The objects of one binding: Cloudflare's `DurableObjectNamespace`. Creating ids and stubs does no I/O. Error messages
 * are identical to workerd's.
 */
export interface DurableObjectNamespace<Stub extends DurableObjectStub = DurableObjectStub> {
  /** Derives an id from a name. The same name always yields the same id. The name may be empty. */
  idFromName(name: string): DurableObjectId;
  /**
   * Parses an id from 64 hexadecimal digits, in upper or lower case. The id has no `name`.
   * @throws {TypeError} if `id` is malformed, or belongs to another namespace.
   */
  idFromString(id: string): DurableObjectId;
  /**
   * Generates a random id.
   * @throws {Error} if a `jurisdiction` is set.
   */
  newUniqueId(options?: NewUniqueIdOptions): DurableObjectId;
  /** Returns a stub for the object with this id. */
  get(id: DurableObjectId, options?: GetDurableObjectOptions): Stub;
  /** Returns a stub for the object with this name. Equivalent to `get(idFromName(name))`. */
  getByName(name: string, options?: GetDurableObjectOptions): Stub;
  /**
   * Returns this namespace if `jurisdiction` is undefined.
   * @throws {Error} otherwise.
   */
  jurisdiction(jurisdiction: string | undefined): DurableObjectNamespace<Stub>;
}

const TYPE = "DurableObjectNamespace";

/**
 * Implements the interface of Cloudflare's `DurableObjectNamespace`. Its class name at run time is
 * `DurableObjectNamespace`, as in workerd.
 */
export class ObjectNamespace implements DurableObjectNamespace {
  readonly #binding: string;
  readonly #ids: IdFactory;
  readonly #route: BindingRoute;
  readonly #Stub: StubClass;

  /** @param uniqueKey The key from which object ids are derived: `{script_name}-{class_name}`. */
  constructor(name: string, uniqueKey: string, route: BindingRoute, stub: StubClass) {
    this.#binding = name;
    this.#ids = new IdFactory(uniqueKey);
    this.#route = route;
    this.#Stub = stub;
  }

  /** Returns the route of a namespace, or undefined if this package did not create the namespace. */
  static getRoute(namespace: unknown): BindingRoute | undefined {
    return typeof namespace === "object" && namespace !== null && #route in namespace ? namespace.#route : undefined;
  }

  // `arguments.length` distinguishes an explicit `undefined`, which workerd converts to "undefined", from a missing
  // argument, which is an error. A template converts a value as WebIDL does: it throws a `TypeError` for a symbol.

  idFromName(name: string): DurableObjectId {
    if (arguments.length === 0) throw argumentTypeError("idFromName", TYPE, 1, "string");
    return this.#ids.fromName(`${name}`);
  }

  idFromString(id: string): DurableObjectId {
    if (arguments.length === 0) throw argumentTypeError("idFromString", TYPE, 1, "string");
    return this.#ids.fromString(`${id}`);
  }

  newUniqueId(options?: NewUniqueIdOptions): DurableObjectId {
    validateOptions(options, "newUniqueId", 1, "NewUniqueIdOptions");
    this.jurisdiction(options?.jurisdiction); // Throws if one is set.
    return this.#ids.newUnique();
  }

  get(id: DurableObjectId, options?: GetDurableObjectOptions): DurableObjectStub {
    if (!ObjectId.is(id)) throw argumentTypeError("get", TYPE, 1, "DurableObjectId");
    validateOptions(options, "get", 2, "GetDurableObjectOptions");
    // workerd accepts an id of another namespace here. Its name would denote a different object in this
    // namespace, so send the id rather than the name, and let the cluster reject it.
    const path = objectPath(this.#binding, id, this.#ids.matchesName(id));
    return new this.#Stub(id, path, this.#route);
  }

  getByName(name: string, options?: GetDurableObjectOptions): DurableObjectStub {
    if (arguments.length === 0) throw argumentTypeError("getByName", TYPE, 1, "string");
    validateOptions(options, "getByName", 2, "GetDurableObjectOptions");
    return this.get(this.#ids.fromName(`${name}`));
  }

  jurisdiction(jurisdiction: string | undefined): DurableObjectNamespace {
    if (jurisdiction === undefined || jurisdiction === null) return this;
    // This is workerd's message, so that code gets the same error on both platforms.
    throw new Error("Jurisdiction restrictions are not implemented in workerd.");
  }

  static {
    setClassName(this, TYPE);
  }
}

function validateOptions(options: unknown, method: string, position: number, expected: string): void {
  if (options === undefined || options === null || typeof options === "object") return;
  throw argumentTypeError(method, TYPE, position, expected);
}
