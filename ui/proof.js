/** Verifies the proof of an audit entry in the browser. docs/reference/verifier.md describes the formats. */

import { getText, toError } from "./api.js";
import { parseExact } from "./exact.js";

const utf8 = (text) => new TextEncoder().encode(text);
const fromBase64 = (text) => Uint8Array.from(atob(text), (one) => one.charCodeAt(0));
const toBase64 = (bytes) => btoa(String.fromCharCode(...bytes));
const concatBytes = async (...parts) => new Uint8Array(await new Blob(parts).arrayBuffer());
const sha256 = async (...parts) => new Uint8Array(await crypto.subtle.digest("SHA-256", await concatBytes(...parts)));

const proofError = (detail) => toError({ title: "Verification failed", detail });

/**
 * Verifies that the log contains this entry. Returns the log's name, size and root, the entry's position, the nodes
 * that signed the checkpoint, when the entry was imported, and whether it is redacted. `logged` is the entry as the log
 * has it now, which differs if it was redacted after it was listed.
 * @throws {Error} if the proof is invalid, or if the browser cannot verify it
 */
export async function verifyEntry(entry, proofPath) {
  if (!globalThis.crypto?.subtle)
    throw proofError("Browsers can verify this only over HTTPS, or on the node's own machine.");
  const { id, timestamp } = entry;
  const [proof, policy] = await Promise.all([getText(proofPath), getText("ledger/tlog/policy")]);
  const [head, checkpoint, signatures] = proof.split("\n\n");
  const [, extra, index, ...hashes] = head.split("\n").map((line) => line.replace(/^(extra|index) /, ""));
  const [origin, size, root] = checkpoint.split("\n");

  const payload = fromBase64(extra);
  const [written, after] = new TextDecoder().decode(payload.slice(16)).split("\n");
  const importedMs = /^imported (\d+)$/.exec(after ?? "")?.[1];
  const logged = parseExact(written);
  const isRedacted = payload.slice(0, 16).every((byte) => byte === 0);
  const differs = isRedacted
    ? written !== redactedJson({ id, timestamp, details: logged.details })
    : JSON.stringify(logged) !== JSON.stringify(entry);
  if (differs) throw proofError("The log contains a different text for this entry.");
  const hash = isRedacted
    ? logged.details.payload
    : toBase64(await sha256(utf8("audit-payload/v1\n"), payload.slice(0, 16), utf8(written)));
  const imported = importedMs ? `imported ${importedMs}\n` : "";
  const leaf = await sha256(Uint8Array.of(0), utf8(`audit-leaf/v1\n${id}\n${timestamp}\n${hash}\n${imported}`));
  if (toBase64(await computeRoot(leaf, Number(index), Number(size), hashes.map(fromBase64))) !== root) {
    throw proofError("The log does not contain this entry.");
  }

  const keys = policy.split("\n").filter((line) => /^witness node\d+ /.test(line));
  const signers = (
    await Promise.all(keys.map((line) => verifyCosignature(line.split(" ")[2], `${checkpoint}\n`, signatures)))
  ).filter(Boolean);
  if (signers.length <= keys.length / 2) throw proofError("Too few nodes have signed the log.");
  return {
    origin,
    position: Number(index) + 1,
    size: Number(size),
    root,
    signers,
    isRedacted,
    logged,
    importedMs: importedMs && Number(importedMs),
  };
}

/** Returns the exact JSON of a redacted entry. That JSON is not hashed, so any other text could be a forgery. */
function redactedJson({ id, timestamp, details }) {
  const { ledger, payload } = details ?? {};
  return JSON.stringify({ id, timestamp, type: "redacted", action: "redacted", details: { ledger, payload } });
}

/** Computes the Merkle root from a leaf and its inclusion proof (RFC 9162, section 2.1.3.2). */
async function computeRoot(leaf, index, size, hashes) {
  let [hash, place, last] = [leaf, index, size - 1];
  for (const other of hashes) {
    if (place % 2 === 1 || place === last) {
      hash = await sha256(Uint8Array.of(1), other, hash);
      while (place % 2 === 0 && place !== 0) [place, last] = [place / 2, Math.floor(last / 2)];
    } else {
      hash = await sha256(Uint8Array.of(1), hash, other);
    }
    [place, last] = [Math.floor(place / 2), Math.floor(last / 2)];
  }
  if (last !== 0) throw proofError("The proof is incomplete.");
  return hash;
}

/**
 * Verifies the cosignature of `key`. Returns the signer's name and the time of signing, or undefined if it is missing
 * or invalid.
 */
async function verifyCosignature(key, checkpoint, signatures) {
  const [name, , encoded] = key.split(/\+(.*?)\+(.*)/s);
  const line = signatures.split("\n").find((one) => one.startsWith(`\u2014 ${name} `));
  if (!line) return undefined;
  const signature = fromBase64(line.slice(line.lastIndexOf(" ") + 1));
  const atS = Number(new DataView(signature.buffer).getBigUint64(4));
  const signed = utf8(`cosignature/v1\ntime ${atS}\n${checkpoint}`);
  const verifier = await crypto.subtle.importKey("raw", fromBase64(encoded).slice(1), "Ed25519", false, ["verify"]);
  const isValid = await crypto.subtle.verify("Ed25519", verifier, signature.slice(12), signed);
  return isValid ? { name, atMs: atS * 1000 } : undefined;
}
