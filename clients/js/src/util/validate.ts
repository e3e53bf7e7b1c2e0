/** Validates arguments and options. Each error is a `TypeError` that names the invalid one. */

import { isLongerThan } from "./bytes.js";
import { isPrintable, NAME_BYTES_MAX } from "./name.js";

export function validateChoice(name: string, value: string, choices: readonly string[]): void {
  if (!choices.includes(value)) throw new TypeError(`${name} must be one of ${choices.join(", ")}`);
}

export function validateInteger(name: string, value: number, min: number, max = Number.MAX_SAFE_INTEGER): void {
  if (!Number.isSafeInteger(value) || value < min || value > max) {
    throw new TypeError(`${name} must be an integer from ${min} to ${max}`);
  }
}

/** @throws {TypeError} unless the cluster accepts `name` as a `type` or a limit's name. */
export function validateName(field: string, name: string, bytesMax = NAME_BYTES_MAX): void {
  if (isValidName(name, bytesMax)) return;
  throw new TypeError(`${field} must be a string of 1 to ${bytesMax} bytes without control characters`);
}

export function isValidName(name: unknown, bytesMax: number): boolean {
  return typeof name === "string" && name !== "" && isPrintable(name) && !isLongerThan(name, bytesMax);
}

/** Returns false for an array, a `Date`, a `Map` or a promise, for example, whose content is not in its fields. */
export function isRecord(value: unknown): value is Record<string, unknown> {
  return Object.prototype.toString.call(value) === "[object Object]";
}

/** @throws {TypeError} if `options` is not an object, or contains a key that is not `known`. */
export function rejectUnknownOptions(options: unknown, known: readonly string[]): void {
  if (!isRecord(options)) throw new TypeError(`the options must be an object, with fields from: ${known.join(", ")}`);
  for (const name in options) {
    if (!known.includes(name)) throw new TypeError(`unknown option ${name}; the known options are ${known.join(", ")}`);
  }
}

/**
 * Rejects an object of options that follows a function's `count` arguments, and so would be ignored. Other values pass,
 * such as the name of the signal that a handler receives.
 */
export function rejectExtraOptions(args: IArguments, count: number): void {
  for (let index = count; index < args.length; index++) {
    if (!isRecord(args[index])) continue;
    throw new TypeError(`this call takes no options as argument ${index + 1}: ${Object.keys(args[index]).join(", ")}`);
  }
}

/**
 * Returns the options `names` of a call that accepts them in either of its two arguments.
 * @throws {TypeError} if the second has other options, or if both have the same option.
 */
export function mergeOptions<Options extends object>(
  first: NoInfer<Options>,
  second: Options | undefined,
  names: readonly (keyof Options & string)[],
): Options {
  if (second === undefined) return first;
  rejectUnknownOptions(second, names);
  const repeated = names.find((name) => first[name] !== undefined && second[name] !== undefined);
  if (repeated !== undefined) throw new TypeError(`${repeated} must not be in both arguments`);
  return Object.fromEntries(
    names.map((name) => [name, second[name] === undefined ? first[name] : second[name]]),
  ) as Options;
}

/** Like {@link rejectUnknownOptions}, for the value of the option `path`. */
export function rejectUnknownFields(path: string, fields: unknown, known: readonly string[]): void {
  if (!isRecord(fields)) throw new TypeError(`${path} must be an object, with fields from: ${known.join(", ")}`);
  for (const name in fields) {
    if (known.includes(name)) continue;
    throw new TypeError(`unknown field ${name} in ${path}; the known fields are ${known.join(", ")}`);
  }
}

/**
 * Rejects fields that are present, but have no value. Such a field usually comes from an unset variable, and omitting it
 * would widen a read or a deletion, or ignore a change.
 *
 * @param optional The fields that may be undefined.
 * @throws {TypeError} if any other field is null or undefined.
 */
export function rejectAbsentValues(options: object, optional: readonly string[] = []): void {
  for (const [name, value] of Object.entries(options)) {
    if ((value === undefined || value === null) && !optional.includes(name)) {
      throw new TypeError(`${name} must not be ${value}: give a value, or omit the field`);
    }
  }
}

/** @throws {TypeError} if a value contains a bigint, NaN or an infinity at any depth. JSON has none of them. */
export function rejectInvalidNumbers(value: object): void {
  JSON.stringify(value, (name, inner) => {
    if (typeof inner === "number" && !Number.isFinite(inner)) throw new TypeError(`${name} must not be ${inner}`);
    if (typeof inner === "bigint") throw new TypeError(`${name} must not be a bigint: convert it with Number()`);
    return inner;
  });
}
