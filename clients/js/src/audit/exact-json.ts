/** Parses JSON without losing digits of its numbers. */

/** Escapes, quotes and numbers. A pattern for whole strings would fail on long ones. */
const TOKENS = /\\.|"|-?\d[\d.eE+-]*/g;
/** The parts of a number: its sign, the digits before and after the point, and its exponent. */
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

function isExact(token: string): boolean {
  if (token.length <= DIGITS_SAFE && !/e/i.test(token)) return true;
  return normal(token) === normal(String(Number(token)));
}

/** The same text for all ways to write a number: its digits without outer zeros, and the power of ten. */
function normal(number: string): string {
  const [, sign, whole = "", fraction = "", exponent = 0] = NUMBER.exec(number) ?? [];
  const digits = (whole + fraction).replace(/(?<!0)0+$/, "");
  const power = Number(exponent) + whole.length - digits.length;
  const significant = digits.replace(/^0+/, "");
  return significant === "" ? "0" : `${sign}${significant}e${power}`;
}
