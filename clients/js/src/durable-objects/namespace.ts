/** A namespace of objects: what `env.RATE_LIMITER` is. */

import type { Cluster, Routes } from "../transport/cluster.js";
import { type DurableObjectId, IdFactory, isObjectId, notOfType, presentAs } from "./id.js";
import type { Binding, StubClass } from "../options.js";
import { objectPath } from "./path.js";
import type { DurableObjectStub } from "./stub.js";

/** Options of `get` and `getByName`. All are accepted, and none has an effect. */
export interface GetDurableObjectOptions {
  /** Where Cloudflare would put the object. A tallykeep cluster is where its machines are. */
  locationHint?: string;
}

/** Options of `newUniqueId`. */
export interface NewUniqueIdOptions {
  /** Refused, as in workerd. */
  jurisdiction?: string;
}

/**
 * The objects of one binding: Cloudflare's `DurableObjectNamespace`. Making ids and stubs does no
 * I/O. Errors are workerd's, word for word.
 */
export interface DurableObjectNamespace<Stub extends DurableObjectStub = DurableObjectStub> {
  /** The id of a name: always the same. The name may be empty. */
  idFromName(name: string): DurableObjectId;
  /**
   * The id of 64 hexadecimal digits in either case. It has no `name`.
   * @throws {TypeError} if `id` is something else, or belongs to another namespace.
   */
  idFromString(id: string): DurableObjectId;
  /**
   * A random id.
   * @throws {Error} with a `jurisdiction`.
   */
  newUniqueId(options?: NewUniqueIdOptions): DurableObjectId;
  /** The object with this id. */
  get(id: DurableObjectId, options?: GetDurableObjectOptions): Stub;
  /** The object of this name: `get(idFromName(name))`. */
  getByName(name: string, options?: GetDurableObjectOptions): Stub;
  /**
   * The same namespace, if `jurisdiction` is undefined.
   * @throws {Error} otherwise.
   */
  jurisdiction(jurisdiction: string | undefined): DurableObjectNamespace<Stub>;
}

const TYPE = "DurableObjectNamespace";

/** Code sees the class name `DurableObjectNamespace`, as in workerd. */
export class ObjectNamespace implements DurableObjectNamespace {
  readonly #binding: string;
  readonly #ids: IdFactory;
  readonly #routes: Routes;
  readonly #Stub: StubClass;

  constructor({ name, uniqueKey, stub }: Binding, cluster: Cluster) {
    this.#binding = name;
    this.#ids = new IdFactory(uniqueKey);
    this.#routes = { cluster, query: `?binding=${encodeURIComponent(name)}` };
    this.#Stub = stub;
  }

  /** Undefined for a foreign namespace, such as Cloudflare's own. */
  static routesOf(namespace: unknown): Routes | undefined {
    return typeof namespace === "object" && namespace !== null && #routes in namespace ? namespace.#routes : undefined;
  }

  // `arguments.length` distinguishes an explicit `undefined`, which is "undefined" to workerd, from
  // a missing argument, which is an error.

  idFromName(name: string): DurableObjectId {
    if (arguments.length === 0) throw notOfType("idFromName", TYPE, 1, "string");
    return this.#ids.fromName(text(name));
  }

  idFromString(id: string): DurableObjectId {
    if (arguments.length === 0) throw notOfType("idFromString", TYPE, 1, "string");
    return this.#ids.fromString(text(id));
  }

  newUniqueId(options?: NewUniqueIdOptions): DurableObjectId {
    checkOptions(options, "newUniqueId", 1, "NewUniqueIdOptions");
    if (options?.jurisdiction !== undefined && options.jurisdiction !== null) throw noJurisdiction();
    return this.#ids.unique();
  }

  get(id: DurableObjectId, options?: GetDurableObjectOptions): DurableObjectStub {
    if (!isObjectId(id)) throw notOfType("get", TYPE, 1, "DurableObjectId");
    checkOptions(options, "get", 2, "GetDurableObjectOptions");
    return this.#stub(id);
  }

  getByName(name: string, options?: GetDurableObjectOptions): DurableObjectStub {
    if (arguments.length === 0) throw notOfType("getByName", TYPE, 1, "string");
    checkOptions(options, "getByName", 2, "GetDurableObjectOptions");
    return this.#stub(this.#ids.fromName(text(name)));
  }

  jurisdiction(jurisdiction: string | undefined): DurableObjectNamespace {
    if (jurisdiction !== undefined && jurisdiction !== null) throw noJurisdiction();
    return this;
  }

  #stub(id: DurableObjectId): DurableObjectStub {
    // workerd accepts an id of another namespace here. Its name would be another object's in this
    // one, so the id is sent and not the name, and the cluster refuses it.
    const path = objectPath(this.#binding, id, this.#ids.isOfName(id));
    return new this.#Stub(id, path, this.#routes.cluster);
  }

  static {
    presentAs(this, TYPE);
  }
}

/** WebIDL's conversion to a string; throws a TypeError on a symbol. */
function text(value: unknown): string {
  return `${value as string}`;
}

function checkOptions(options: unknown, method: string, position: number, expected: string): void {
  if (options === undefined || options === null || typeof options === "object") return;
  throw notOfType(method, TYPE, position, expected);
}

/** workerd's own message, so that code that runs on both gets the same error. */
function noJurisdiction(): Error {
  return new Error("Jurisdiction restrictions are not implemented in workerd.");
}
