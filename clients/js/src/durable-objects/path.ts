/** Where an object is: `/do/{binding}/name/{name}` or `/do/{binding}/id/{id}`. */

import { isLongerThan } from "../util/bytes.js";
import type { DurableObjectId } from "./id.js";

/** The longest name that the cluster accepts in a path. */
const NAME_BYTES_MAX = 1025;

/**
 * The path of an object, without a suffix like `/check`. It has the object's name if possible, so
 * that the cluster can list the object by name. It has the id if the name may not be used or does
 * not fit into a path.
 */
export function objectPath(binding: string, id: DurableObjectId, mayUseName: boolean): string {
  const root = `/do/${encodeURIComponent(binding)}`;
  return mayUseName && id.name !== undefined && fitsPath(id.name)
    ? `${root}/name/${encodeURIComponent(id.name)}`
    : `${root}/id/${id.toString()}`;
}

function fitsPath(name: string): boolean {
  // Proxies shorten `//`, and URL parsers remove `.` and `..`, escaped or not.
  return name !== "" && name !== "." && name !== ".." && !isLongerThan(name, NAME_BYTES_MAX);
}
