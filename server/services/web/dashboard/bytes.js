// Keys and values are bytes. These convert between them, the API's JSON form, URLs and what the user reads and types.

const encoder = new TextEncoder();
const decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });
const hex = (byte) => byte.toString(16).padStart(2, "0");
const escapeAll = (bytes) => Array.from(bytes, (byte) => `\\x${hex(byte)}`).join("");
// Control and format characters (such as bidirectional overrides) could make one key look like another.
const INVISIBLE = /[\p{C}\p{Zl}\p{Zp}]/gu;
// In a value, line breaks, tabs, soft hyphens, joiners, direction marks and the tags of flag emoji belong to the text.
const NOT_TEXT = /(?![\t\n\xad\u200c-\u200f\u{e0020}-\u{e007f}]|\r\n)[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]/gu;

/** The bytes of a string, {text} or {base64}; null for {bytes: length}, which stands for a long value. */
export function fromJson(shown) {
  if (typeof shown === "string") return encoder.encode(shown);
  if ("text" in shown) return encoder.encode(shown.text);
  return "base64" in shown ? Uint8Array.from(atob(shown.base64), (char) => char.charCodeAt(0)) : null;
}

function escaped(bytes, hidden) {
  try {
    return decoder.decode(bytes).replaceAll("\\", "\\\\").replace(hidden, (char) => escapeAll(encoder.encode(char)));
  } catch {
    const latin1 = Array.from(bytes, (byte) => String.fromCharCode(byte)).join("");
    return latin1.replaceAll("\\", "\\\\").replace(/[^ -~]/g, (char) => escapeAll([char.charCodeAt(0)]));
  }
}

/** A key as readable text in which other bytes are \xNN. `parse` reverses it. */
export const label = (bytes) => escaped(bytes, INVISIBLE);

/** A value as the text that it is. Only one that needs \xNN also has its backslashes escaped. */
export function valueText(bytes) {
  const text = escaped(bytes, NOT_TEXT);
  return /\\x/.test(text.replaceAll("\\\\", "")) ? text : decoder.decode(bytes);
}

function unescaped(text, pattern, byteOf) {
  const parts = text.split(pattern).map((part, index) => (index % 2 ? [byteOf(part)] : [...encoder.encode(part)]));
  return Uint8Array.from(parts.flat());
}

export const parse = (text) =>
  unescaped(text, /\\(x[0-9a-fA-F]{2}|\\)/, (escape) => (escape === "\\" ? 0x5c : parseInt(escape.slice(1), 16)));

export const toUrl = (bytes) =>
  Array.from(bytes, (byte) => String.fromCharCode(byte))
    .map((char) => (/[\w.~:-]/.test(char) ? char : `%${hex(char.charCodeAt(0)).toUpperCase()}`))
    .join("");

export const fromUrl = (text) => unescaped(text, /%([0-9a-fA-F]{2})/, (digits) => parseInt(digits, 16));

/** A value, or with `label` a key, in the API's JSON form, as text of at most `limit` characters. */
export function preview(shown, limit = 4096, toText = valueText) {
  const bytes = fromJson(shown);
  if (bytes === null) return `(${shown.bytes.toLocaleString("en")} bytes)`;
  if (bytes.length === 0) return "(empty)";
  const text = toText(bytes);
  return text.length > limit ? `${text.slice(0, limit)}\u2026` : text;
}
