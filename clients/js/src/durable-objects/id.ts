/**
 * Object ids, bit for bit identical to those that workerd generates.
 *
 * With `k = SHA-256(uniqueKey)`, the id of `name` is `b || HMAC(k, b)[0..16]` where `b = HMAC(k, name)[0..16]`. The
 * first half identifies the object, and the second proves that it belongs to this namespace.
 */

// `idFromName` returns no promise, so it cannot use WebCrypto.
import { hmac } from "@noble/hashes/hmac.js";
import { sha256 } from "@noble/hashes/sha2.js";

import { randomBytes, toLossyUtf8, toUtf8, toWtf8 } from "../util/bytes.js";

/** Length of each half of an id. */
const HALF_BYTES = 16;

/** The id of an object: Cloudflare's `DurableObjectId`. */
export interface DurableObjectId {
  /** Returns the id as 64 lowercase hexadecimal digits. */
  toString(): string;
  /** Returns true if both ids refer to the same object. */
  equals(other: DurableObjectId): boolean;
  /** The name from which the id was derived, if any. */
  readonly name?: string;
}

/**
 * Implements the interface of Cloudflare's `DurableObjectId`. Its class name at run time is `DurableObjectId`, as in
 * workerd.
 */
export class ObjectId implements DurableObjectId {
  readonly #hex: string;
  // These own properties always exist, so that `JSON.stringify` returns the same text as in workerd.
  declare readonly jurisdiction: undefined;
  declare readonly name?: string;

  constructor(hex: string, name: string | undefined) {
    this.#hex = hex;
    defineReadOnly(this, "jurisdiction", undefined);
    defineReadOnly(this, "name", name);
  }

  toString(): string {
    return this.#hex;
  }

  equals(other: DurableObjectId): boolean {
    if (!ObjectId.is(other)) throw argumentTypeError("equals", "DurableObjectId", 1, "DurableObjectId");
    return other.#hex === this.#hex;
  }

  static {
    setClassName(this, "DurableObjectId");
  }

  /** Returns true if the value is an id that this package created. */
  static is(value: unknown): value is ObjectId {
    return typeof value === "object" && value !== null && #hex in value;
  }
}

/** Creates and validates the ids of one namespace. */
export class IdFactory {
  readonly #key: Uint8Array;

  /** @param uniqueKey The binding's `{script_name}-{class_name}`. */
  constructor(uniqueKey: string) {
    this.#key = sha256(toUtf8(uniqueKey));
  }

  fromName(name: string): DurableObjectId {
    return new ObjectId(this.#appendMac(this.#mac(toWtf8(name))), toLossyUtf8(name));
  }

  /**
   * Parses an id.
   * @throws {TypeError} unless `digits` are the 64 hexadecimal digits of an id in this namespace.
   */
  fromString(digits: string): DurableObjectId {
    if (!/^[0-9a-f]{64}$/i.test(digits)) {
      throw new TypeError("Invalid Durable Object ID: must be 64 hex digits");
    }
    const hex = digits.toLowerCase();
    if (this.#appendMac(Uint8Array.fromHex(hex).subarray(0, HALF_BYTES)) !== hex) {
      throw new TypeError("Durable Object ID is not valid for this namespace.");
    }
    return new ObjectId(hex, undefined);
  }

  /**
   * Returns true if `id.name` hashes to `id` in this namespace. This is false if the original name contained an
   * unpaired surrogate, because `id.name` has U+FFFD in its place.
   */
  matchesName(id: DurableObjectId): boolean {
    return id.name !== undefined && this.fromName(id.name).equals(id);
  }

  /** Generates a random id that corresponds to no name. */
  newUnique(): DurableObjectId {
    return new ObjectId(this.#appendMac(randomBytes(HALF_BYTES)), undefined);
  }

  #appendMac(half: Uint8Array): string {
    return half.toHex() + this.#mac(half).toHex();
  }

  #mac(message: Uint8Array): Uint8Array {
    return hmac(sha256, this.#key, message).subarray(0, HALF_BYTES);
  }
}

/** Creates workerd's error for an argument of the wrong type. */
export function argumentTypeError(method: string, type: string, position: number, expected: string): TypeError {
  return new TypeError(
    `Failed to execute '${method}' on '${type}': parameter ${position} is not of type '${expected}'.`,
  );
}

/** Defines an enumerable, read-only property. */
export function defineReadOnly(object: object, property: string, value: unknown): void {
  Object.defineProperty(object, property, { value, enumerable: true });
}

/** Sets the name and the string tag of a class, so that its instances look as they do in workerd. */
export function setClassName(type: { prototype: object }, name: string): void {
  Object.defineProperty(type, "name", { value: name });
  Object.defineProperty(type.prototype, Symbol.toStringTag, { value: name });
}
