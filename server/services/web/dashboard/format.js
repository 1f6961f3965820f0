// Numbers, durations and times for display. Each shows a dash for an unknown value.

export const DASH = "\u2013";

const known = (format) => (value) => (value == null ? DASH : format(value));
const short = (value) => String(Number(value.toPrecision(value < 100 ? 2 : 3)));

export const count = known((value) => Math.round(value).toLocaleString("en"));

export const compact = known((value) =>
  value.toLocaleString("en", { notation: "compact", maximumFractionDigits: value < 1000 ? 0 : 1 }));

export const rate = known((value) => (value < 10 ? short(value) : count(value)));

export const percent = known((fraction) => `${short(100 * fraction)}%`);

export const plural = (number, noun) => `${count(number)} ${noun}${number === 1 ? "" : "s"}`;

export const duration = known((seconds) => {
  if (seconds === 0) return "0 ms";
  const units = [[172_800, 86_400, "d"], [7200, 3600, "h"], [120, 60, "min"], [1, 1, "s"], [1e-3, 1e-3, "ms"]];
  const [, size, unit] = units.find(([from]) => seconds >= from) ?? [0, 1e-6, "\u00b5s"];
  return `${short(seconds / size)} ${unit}`;
});

export const size = known((bytes) => {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(bytes, 1)) / 10));
  return `${short(bytes / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
});

/** Local time, with the date unless it is today. */
export function time(ms, { precise = false } = {}) {
  const date = new Date(ms);
  if (Number.isNaN(date.getTime())) return "after the year 275,000";
  const clock = date.toLocaleTimeString("en-GB") + (precise ? `.${String(ms % 1000).padStart(3, "0")}` : "");
  return date.toDateString() === new Date().toDateString() ? clock : `${date.toLocaleDateString("sv")} ${clock}`;
}

/** The local time of day, for an axis. */
export const clock = (ms, withSeconds) => new Date(ms).toLocaleTimeString("en-GB").slice(0, withSeconds ? 8 : 5);

/** The region of a write, or its origin if that has no name. */
export const author = (write) => write.region ?? write.origin;

export const healthTone = (state) =>
  ({ healthy: "good", degraded: "warn", recovering: "warn", unhealthy: "bad", unreachable: "bad" })[state] ?? "idle";

/** A region's health. A node that is cut off from a majority cannot judge others, and keeps their last state. */
export const regionState = ({ region, state }, nodes) =>
  (state === "unhealthy" || nodes.some((node) => node.region === region && node.reachable) ? state : "unreachable");

/** Health reasons, with one that several nodes give stated once and without their names. */
export function distinct(reasons) {
  const texts = reasons.map((reason) => reason.replace(/^\S+\/\S+: /, ""));
  const shared = (text) => texts.indexOf(text) !== texts.lastIndexOf(text);
  return [...new Set(texts.map((text, index) => (shared(text) ? text : reasons[index])))];
}

// Less is the normal delay of a WAN link.
export const BEHIND_SECONDS = 1;

/** The tone and name of a directed link's state. `cut`: the lab has cut it. */
export function linkState(link, cut) {
  if (cut) return ["bad", "cut"];
  if (!link.connected) return ["bad", "down"];
  return link.lag_seconds >= BEHIND_SECONDS ? ["warn", "behind"] : ["good", "connected"];
}
