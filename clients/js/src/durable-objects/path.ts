/** The URL path of an object: `/do/{binding}/name/{name}` or `/do/{binding}/id/{id}`. */

import { isLongerThan } from "../util/bytes.js";
import type { DurableObjectId } from "./id.js";

/** Maximum length of a name that the cluster accepts in a path. */
const NAME_BYTES_MAX = 1025;

/**
 * Returns the path of an object, without a suffix such as `/check`. The path contains the object's name if possible, so
 * that the cluster can list the object by name. It contains the id if `mayUseName` is false, or if the name is not safe
 * in a path.
 */
export function objectPath(binding: string, id: DurableObjectId, mayUseName: boolean): string {
  const root = `/do/${encodeURIComponent(binding)}`;
  return mayUseName && id.name !== undefined && isPathSafe(id.name)
    ? `${root}/name/${encodeURIComponent(id.name)}`
    : `${root}/id/${id.toString()}`;
}

function isPathSafe(name: string): boolean {
  // Proxies collapse `//`, and URL parsers remove `.` and `..`, escaped or not.
  return name !== "" && name !== "." && name !== ".." && !isLongerThan(name, NAME_BYTES_MAX);
}
