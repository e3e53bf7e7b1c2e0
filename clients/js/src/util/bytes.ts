/** Conversions between strings and bytes, compatible with workerd. */

const encoder = new TextEncoder();
const decoder = new TextDecoder();

export function toUtf8(text: string): Uint8Array<ArrayBuffer> {
  return encoder.encode(text) as Uint8Array<ArrayBuffer>;
}

/**
 * Encodes a name as workerd does to derive an object id: as UTF-8, except that an unpaired surrogate, which UTF-8
 * cannot encode, becomes a three-byte sequence (WTF-8).
 */
export function toWtf8(text: string): Uint8Array {
  if (text.isWellFormed()) return toUtf8(text);
  const encodeSurrogate = (code: number) => [0xe0 | (code >> 12), 0x80 | ((code >> 6) & 0x3f), 0x80 | (code & 0x3f)];
  const encode = (one: string) => (one.isWellFormed() ? [...toUtf8(one)] : encodeSurrogate(one.charCodeAt(0)));
  return Uint8Array.from([...text].flatMap(encode));
}

/** Returns a name as workerd reports it: each byte that is not valid UTF-8 becomes U+FFFD. */
export function toLossyUtf8(text: string): string {
  return text.isWellFormed() ? text : decoder.decode(toWtf8(text));
}

/** Returns `count` cryptographically random bytes. */
export function randomBytes(count: number): Uint8Array<ArrayBuffer> {
  return crypto.getRandomValues(new Uint8Array(count));
}

/** Returns true if the UTF-8 encoding of the text is longer than `bytesMax` bytes. */
export function isLongerThan(text: string, bytesMax: number): boolean {
  // A UTF-16 code unit encodes to at most three bytes, so most strings need not be encoded.
  return text.length * 3 > bytesMax && toUtf8(text).length > bytesMax;
}

/**
 * Reads a stream to its end.
 * @throws {TypeError} if the stream is longer than `bytesMax` bytes.
 * @throws the signal's reason, if the signal is aborted while it reads.
 */
export async function readBounded(
  stream: ReadableStream<Uint8Array>,
  bytesMax: number,
  signal?: AbortSignal,
): Promise<Uint8Array<ArrayBuffer>> {
  const reader = stream.getReader();
  // Cancelling ends a pending read. A failure to cancel the source is harmless.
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
