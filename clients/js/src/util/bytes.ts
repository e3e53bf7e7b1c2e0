/** Text and bytes, as workerd has them. */

const encoder = new TextEncoder();
const decoder = new TextDecoder();

/** Lower-case hexadecimal digits. */
export function toHex(bytes: Uint8Array): string {
  return Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join("");
}

/** The bytes of an even number of hexadecimal digits. */
export function fromHex(digits: string): Uint8Array {
  return Uint8Array.from({ length: digits.length / 2 }, (_, index) =>
    Number.parseInt(digits.slice(index * 2, index * 2 + 2), 16),
  );
}

export function utf8(text: string): Uint8Array<ArrayBuffer> {
  return encoder.encode(text) as Uint8Array<ArrayBuffer>;
}

/**
 * The bytes from which workerd makes the id of a name. They are UTF-8, except that an unpaired
 * surrogate, which UTF-8 cannot encode, becomes three bytes of its own (WTF-8).
 */
export function wtf8(text: string): Uint8Array {
  if (isWellFormed(text)) return utf8(text);
  const bytes: number[] = [];
  for (const character of text) {
    const code = character.codePointAt(0) as number;
    if (code >= 0xd800 && code <= 0xdfff) {
      bytes.push(0xe0 | (code >> 12), 0x80 | ((code >> 6) & 0x3f), 0x80 | (code & 0x3f));
    } else {
      bytes.push(...utf8(character));
    }
  }
  return Uint8Array.from(bytes);
}

/** A name as workerd returns it: each byte that is not valid UTF-8 becomes U+FFFD. */
export function throughUtf8(text: string): string {
  return isWellFormed(text) ? text : decoder.decode(wtf8(text));
}

/** Whether a text has no unpaired surrogate. `String.prototype.isWellFormed` is ES2024. */
export function isWellFormed(text: string): boolean {
  return !/\p{Surrogate}/u.test(text);
}

/** `count` cryptographically random bytes. */
export function randomBytes(count: number): Uint8Array<ArrayBuffer> {
  return crypto.getRandomValues(new Uint8Array(count));
}

/** Whether a text has more than `bytesMax` bytes of UTF-8. */
export function isLongerThan(text: string, bytesMax: number): boolean {
  // A UTF-16 code unit has at most three, so most texts need not be encoded.
  return text.length * 3 > bytesMax && utf8(text).length > bytesMax;
}

/**
 * Reads a stream to its end.
 * @throws {TypeError} if it has more than `bytesMax` bytes.
 * @throws the signal's reason, if it is aborted.
 */
export async function readBounded(
  stream: ReadableStream<Uint8Array>,
  bytesMax: number,
  signal?: AbortSignal,
): Promise<Uint8Array<ArrayBuffer>> {
  signal?.throwIfAborted();
  const reader = stream.getReader();
  // Ends a pending read. It does not matter if the source cannot be cancelled.
  const cancel = () => void reader.cancel().catch(() => {});
  signal?.addEventListener("abort", cancel);
  const chunks: Uint8Array<ArrayBuffer>[] = [];
  for (let bytes = 0; bytes <= bytesMax; ) {
    const { done, value } = await reader.read();
    signal?.throwIfAborted();
    if (done) return new Uint8Array(await new Blob(chunks).arrayBuffer());
    chunks.push(value as Uint8Array<ArrayBuffer>);
    bytes += value.byteLength;
  }
  cancel();
  throw new TypeError(`The body has more than ${bytesMax} bytes.`);
}
