/** Parses JSON without losing the precision of numbers. */

/** Matches escapes, quotes and numbers. A pattern for whole strings would fail on long strings. */
const TOKENS = /\\.|"|-?\d[\d.eE+-]*/g;
/** Captures a number's sign, the digits before and after the decimal point, and the exponent. */
const NUMBER = /^(-?)(\d+)(?:\.(\d+))?(?:e(.+))?$/i;
/** JavaScript represents every number with at most this many digits exactly. */
const DIGITS_SAFE = 15;

/**
 * Like `JSON.parse`, except that a number with more digits than JavaScript can represent becomes a string of
 * its digits: `12345678901234567890` becomes `"12345678901234567890"`, and not `12345678901234567000`.
 */
export function parseExactly(text: string): unknown {
  let isInString = false;
  const exact = text.replace(TOKENS, (token) => {
    if (token === '"') isInString = !isInString;
    return token === '"' || isInString || isExact(token) ? token : `"${token}"`;
  });
  return JSON.parse(exact);
}

/** Like `JSON.parse`, except that a number that JavaScript would round becomes raw JSON, which keeps its digits. */
export function parseVerbatim(text: string): unknown {
  try {
    return JSON.parse(text, (_, value, { source }) =>
      typeof value === "number" && !isExact(source!) ? JSON.rawJSON(source!) : value,
    );
  } catch {
    // Only parsing with a reviver overflows the stack on deeply nested values.
    return JSON.parse(text);
  }
}

function isExact(token: string): boolean {
  if (token.length <= DIGITS_SAFE && !/e/i.test(token)) return true;
  return canonicalize(token) === canonicalize(String(Number(token)));
}

/** Returns a canonical form of a numeric literal: its significant digits and a power of ten. */
function canonicalize(number: string): string {
  const [, sign, whole = "", fraction = "", exponent = 0] = NUMBER.exec(number) ?? [];
  const digits = (whole + fraction).replace(/(?<!0)0+$/, "");
  const power = Number(exponent) + whole.length - digits.length;
  const significant = digits.replace(/^0+/, "");
  return significant === "" ? "0" : `${sign}${significant}e${power}`;
}
