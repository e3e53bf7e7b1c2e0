/** Verifies the proof of an audit entry in the browser. docs/guide/evidence.md describes the formats. */

import { request, withQuery } from "./api.js";
import { parseExact } from "./exact.js";

const utf8 = (text) => new TextEncoder().encode(text);
const fromBase64 = (text) => Uint8Array.from(atob(text), (one) => one.charCodeAt(0));
const toBase64 = (bytes) => btoa(String.fromCharCode(...bytes));
const joined = async (...parts) => new Uint8Array(await new Blob(parts).arrayBuffer());
const sha256 = async (...parts) => new Uint8Array(await crypto.subtle.digest("SHA-256", await joined(...parts)));

const unproven = (message) => Object.assign(new Error(message), { title: "Not proven" });

/**
 * Verifies that the log has this entry. Returns the log's name, size and root, the entry's place in it, the nodes that
 * have signed it, whether the entry is redacted, and when it was imported.
 * @throws {Error} if something is not proven, or if the browser cannot verify it
 */
export async function prove(entry) {
  if (!globalThis.crypto?.subtle)
    throw unproven("Browsers can verify this only over HTTPS, or on the node's own machine.");
  const { id, timestamp } = entry;
  const [proof, policy] = await Promise.all([text(withQuery("proof", { id, timestamp })), text("ledger/tlog/policy")]);
  const [head, checkpoint, signatures] = proof.split("\n\n");
  const [, extra, index, ...hashes] = head.split("\n").map((line) => line.replace(/^(extra|index) /, ""));
  const [origin, size, root] = checkpoint.split("\n");

  const payload = fromBase64(extra);
  const [written, after] = new TextDecoder().decode(payload.slice(16)).split("\n");
  const importedMs = /^imported (\d+)$/.exec(after ?? "")?.[1];
  const logged = parseExact(written);
  if (JSON.stringify(logged) !== JSON.stringify(entry)) throw unproven("The log has another text for this entry.");
  const isRedacted = payload.slice(0, 16).every((byte) => byte === 0);
  if (isRedacted && written !== redacted(entry)) throw unproven("The log has another text for this entry.");
  const hash = isRedacted
    ? entry.details.payload
    : toBase64(await sha256(utf8("audit-payload/v1\n"), payload.slice(0, 16), utf8(written)));
  const imported = importedMs ? `imported ${importedMs}\n` : "";
  const leaf = await sha256(Uint8Array.of(0), utf8(`audit-leaf/v1\n${id}\n${timestamp}\n${hash}\n${imported}`));
  if (toBase64(await rootOf(leaf, Number(index), Number(size), hashes.map(fromBase64))) !== root) {
    throw unproven("The log does not have this entry.");
  }

  const keys = policy.split("\n").filter((line) => /^witness node\d+ /.test(line));
  const signers = (
    await Promise.all(keys.map((line) => signer(line.split(" ")[2], `${checkpoint}\n`, signatures)))
  ).filter(Boolean);
  if (signers.length <= keys.length / 2) throw unproven("Too few nodes have signed the log.");
  return {
    origin,
    place: Number(index) + 1,
    size: Number(size),
    root,
    signers,
    isRedacted,
    importedMs: importedMs && Number(importedMs),
  };
}

/** The text of a redacted entry. Nothing in it is hashed, so any other text may be forged. */
function redacted({ id, timestamp, details }) {
  const { ledger, payload } = details ?? {};
  return JSON.stringify({ id, timestamp, type: "redacted", action: "redacted", details: { ledger, payload } });
}

async function text(path) {
  return (await request(path)).text();
}

/** The root of the tree in which the leaf has this place: RFC 9162, section 2.1.3.2. */
async function rootOf(leaf, index, size, hashes) {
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
  if (last !== 0) throw unproven("The proof is incomplete.");
  return hash;
}

/** The name of a key's owner and when he has signed, if he has. */
async function signer(key, checkpoint, signatures) {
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
