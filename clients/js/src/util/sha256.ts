/**
 * Synchronous SHA-256 (FIPS 180-4) and HMAC-SHA-256 (RFC 2104).
 *
 * `idFromName` returns an id rather than a promise, so WebCrypto, which is asynchronous, cannot derive ids. The inputs
 * are names: short and not secret, so speed and timing attacks do not matter here.
 */

const BLOCK_BYTES = 64;

/** The first 64 primes, of which 311 is the last. */
const PRIMES: number[] = [];
for (let number = 2; number <= 311; number++) if (PRIMES.every((prime) => number % prime !== 0)) PRIMES.push(number);

// The constants are the first 32 bits of the fractional parts of roots. The roots have 18 more bits, so the rounding
// errors of a platform do not change them.

/** FIPS 180-4, 4.2.2. */
const K = Uint32Array.from(PRIMES, (prime) => (Math.cbrt(prime) % 1) * 2 ** 32);
/** FIPS 180-4, 5.3.3. */
const H0 = Uint32Array.from(PRIMES.slice(0, 8), (prime) => (Math.sqrt(prime) % 1) * 2 ** 32);

/** Returns the 32-byte digest of `message`. */
export function sha256(message: Uint8Array): Uint8Array<ArrayBuffer> {
  // Padding: a one bit, zeros, and the length in bits in the last 8 bytes of a block.
  const padded = new Uint8Array(Math.ceil((message.length + 9) / BLOCK_BYTES) * BLOCK_BYTES);
  padded.set(message);
  padded[message.length] = 0x80;
  const view = new DataView(padded.buffer);
  view.setBigUint64(padded.length - 8, BigInt(message.length * 8));

  const state = Uint32Array.from(H0);
  const schedule = new Uint32Array(64);
  for (let offset = 0; offset < padded.length; offset += BLOCK_BYTES) {
    compress(state, schedule, view, offset);
  }
  const digest = new Uint8Array(32);
  const words = new DataView(digest.buffer);
  state.forEach((word, index) => words.setUint32(index * 4, word));
  return digest;
}

/** Returns the 32-byte HMAC of `message` under `key`. */
export function hmacSha256(key: Uint8Array, message: Uint8Array): Uint8Array<ArrayBuffer> {
  const block = new Uint8Array(BLOCK_BYTES);
  block.set(key.length > BLOCK_BYTES ? sha256(key) : key);
  const padKey = (pad: number) => block.map((byte) => byte ^ pad);
  return sha256(concat(padKey(0x5c), sha256(concat(padKey(0x36), message))));
}

/**
 * Processes one block, using the variable names of FIPS 180-4, 6.2.2. All indexes are in bounds, so `!` only silences
 * tsc.
 */
function compress(state: Uint32Array, w: Uint32Array, view: DataView, offset: number): void {
  for (let t = 0; t < 16; t++) w[t] = view.getUint32(offset + t * 4);
  for (let t = 16; t < 64; t++) {
    const x = w[t - 15]!;
    const y = w[t - 2]!;
    const sigma0 = rotateRight(x, 7) ^ rotateRight(x, 18) ^ (x >>> 3);
    const sigma1 = rotateRight(y, 17) ^ rotateRight(y, 19) ^ (y >>> 10);
    w[t] = w[t - 16]! + sigma0 + w[t - 7]! + sigma1;
  }
  let [a, b, c, d, e, f, g, h] = state as unknown as [number, number, number, number, number, number, number, number];
  for (let t = 0; t < 64; t++) {
    const sum1 = rotateRight(e, 6) ^ rotateRight(e, 11) ^ rotateRight(e, 25);
    const t1 = (h + sum1 + ((e & f) ^ (~e & g)) + K[t]! + w[t]!) | 0;
    const sum0 = rotateRight(a, 2) ^ rotateRight(a, 13) ^ rotateRight(a, 22);
    const t2 = (sum0 + ((a & b) ^ (a & c) ^ (b & c))) | 0;
    [a, b, c, d, e, f, g, h] = [(t1 + t2) | 0, a, b, c, (d + t1) | 0, e, f, g];
  }
  [a, b, c, d, e, f, g, h].forEach((word, index) => (state[index] = state[index]! + word));
}

function rotateRight(word: number, bits: number): number {
  return (word >>> bits) | (word << (32 - bits));
}

function concat(first: Uint8Array, second: Uint8Array): Uint8Array {
  const both = new Uint8Array(first.length + second.length);
  both.set(first);
  both.set(second, first.length);
  return both;
}
