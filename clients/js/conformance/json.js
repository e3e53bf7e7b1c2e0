/**
 * A lossless JSON parser. It preserves number notation, string escapes, field order and duplicate fields, so that the
 * comparison detects differences that `JSON.parse` would hide.
 *
 * A tree is a scalar (`{ text }`), an array of trees, or an object (`Members`).
 */

const TOKEN = /\s*("(?:[^"\\]|\\.)*"|[{}[\],:]|[^\s{}[\],:"]+)/gy;

export class Members {
  /** @param {[string, unknown][]} list The name and value of each field of the JSON object, in source order. */
  constructor(list) {
    this.list = list;
  }

  get names() {
    return this.list.map(([name]) => name);
  }

  get(name) {
    return this.list.find(([own]) => own === name)?.[1];
  }

  /** Returns a copy in which the field `name` has a new value. */
  with(name, value) {
    return new Members(this.list.map(([own, old]) => [own, own === name ? value : old]));
  }
}

/** Parses JSON text into a lossless tree. Throws a `SyntaxError` if the text is not valid JSON. */
export function readJson(text) {
  JSON.parse(text);
  const tokens = [...text.matchAll(TOKEN)].map(([, token]) => token);
  let at = 0;
  const next = () => tokens[at++];
  const value = () => {
    const token = next();
    if (token === "[") {
      const list = [];
      while (tokens[at] !== "]") {
        list.push(value());
        if (tokens[at] === ",") at++;
      }
      at++;
      return list;
    }
    if (token === "{") {
      const list = [];
      while (tokens[at] !== "}") {
        const name = JSON.parse(next());
        at++;
        list.push([name, value()]);
        if (tokens[at] === ",") at++;
      }
      at++;
      return new Members(list);
    }
    return { text: token };
  };
  return value();
}

/**
 * Serializes parsed JSON without whitespace. If `view.js` has replaced an id or a time with a placeholder, the
 * placeholder is written in angle brackets.
 */
export function writeJson(tree) {
  if (Array.isArray(tree)) return `[${tree.map(writeJson).join(",")}]`;
  if (tree instanceof Members) {
    return `{${tree.list.map(([name, value]) => `${JSON.stringify(name)}:${writeJson(value)}`).join(",")}}`;
  }
  return tree?.text ?? `<${tree}>`;
}

/** Converts a tree to a plain JavaScript value. */
export const plain = (tree) => JSON.parse(writeJson(tree));
