// The history that the nodes keep: panels and event markers on one time axis, and the list of the events.

import { request } from "./api.js";
import { byId, empty, failure, h, onAction, pill, render, table } from "./dom.js";
import { compact, distinct, duration, healthTone, plural, rate, size, time } from "./format.js";
import { drawLane, drawPanel, drawTicks, MARGIN, makeAxis, trace } from "./plot.js";

const DAY_SECONDS = 86_400;
const RANGES = [[300, "5 min"], [3600, "1 hour"], [21_600, "6 hours"], [DAY_SECONDS, "24 hours"]];
const ZOOM_SECONDS_MIN = 60;
const DRAG_PIXELS_MIN = 8;
const EVENTS_PAGE = 10;
// More lines through the panels would hide them.
const MARKS_MAX = 24;
// Nodes take a sample at each multiple of this, and serve it a moment later.
const SAMPLE_MS = 5000;
const LANES = [
  ["health", "Health"], ["election", "Elections"], ["resync", "Resyncs"], ["settings", "Settings"],
  ["operation", "Operations"], ["node", "Nodes"],
];
const count = (value) => (value < 1000 ? rate(value) : compact(value));
// RANK stands for the chosen percentile.
const PANELS = [
  { figure: "commands_per_second", title: "Commands/s", format: count, topMin: 10 },
  { figure: "errors_per_second", title: "Errors/s", format: count, topMin: 1 },
  { figure: "write_RANK_seconds", title: "Write latency, RANK", format: duration, topMin: 0.001 },
  { figure: "read_RANK_seconds", title: "Read latency, RANK", format: duration, topMin: 0.0001 },
  { figure: "lag_seconds", title: "Replication lag", format: duration, topMin: 0.2 },
  { figure: "memory_bytes", title: "Memory", format: size, topMin: 1 << 20, binary: true },
  { figure: "disk_bytes", title: "Disk used", format: size, topMin: 1 << 20, binary: true },
  { figure: "disk_headroom_bytes", title: "Disk headroom", format: size, topMin: 1 << 20, binary: true },
];

let asked = null; // {range in seconds, until in Unix ms or 0, region, rank}, as in the URL
let loaded = null; // {data, error, dueAt, isAsked}; the data of the previous link stays until this one's arrives
let drawn = null; // {axis, panels, lanes}: what does not depend on the pointer
let cluster = null;
let pointer = null; // {from, to} in Unix ms
let isDragging = false;
let eventsShown = EVENTS_PAGE;

function link(changes) {
  const wanted = Object.entries({ ...asked, ...changes }).filter(([, value]) => value);
  return `#overview?${new URLSearchParams(wanted)}`;
}

function zoomLink(from, to) {
  const range = Math.min(DAY_SECONDS, Math.max(ZOOM_SECONDS_MIN, Math.round((to - from) / 1000)));
  return link({ range, until: Math.round((from + to) / 2 + range * 500) });
}

function toneOf({ kind, title }) {
  if (/ (is down|is not ready|lost its leadership)$/.test(title)) return "warn";
  if (kind === "health") return title.endsWith(" is up") ? "good" : healthTone(title.split(" ").at(-1));
  return kind === "node" ? "idle" : "info";
}

const detailOf = (event) => distinct(event.detail.split("; ")).join("; ");

function prepare() {
  const { data } = loaded;
  const width = Math.max(byId("timeline-width").clientWidth, 200);
  const axis = makeAxis(data, width, data.events.at(-1)?.at_ms ?? 0);
  // A region has the color that it has on the map.
  const regions = asked.region ? [] : cluster?.regions.map(({ region }) => region) ?? [];
  const order = [...new Set([...regions, ...Object.keys(data.series)])];
  const panels = PANELS.map((panel) => {
    const [figure, title] = [panel.figure, panel.title].map((text) => text.replace("RANK", asked.rank));
    const lines = Object.entries(data.series)
      .map(([name, figures]) => ({ name, color: order.indexOf(name) % 8, values: figures[figure] }));
    return { ...panel, figure, title, lines, traced: trace(axis, lines, panel) };
  }).filter(({ figure, lines }) => figure !== "lag_seconds" || lines.some(({ values }) => values.some((v) => v !== null)));
  const markers = data.events.map((event) =>
    ({ ...event, at: event.at_ms, tone: toneOf(event), text: `${time(event.at_ms)} ${event.title}` }));
  const marks = markers.filter(({ kind }) => kind === "health");
  drawn = { axis, panels, markers, marks: marks.length <= MARKS_MAX ? marks : [] };
}

function drawTimeline() {
  const { axis, panels, markers, marks } = drawn;
  const index = Math.min(axis.points - 1, Math.floor(((pointer?.to ?? axis.end) - axis.start) / axis.step));
  const near = pointer ? markers.filter(({ at }) => Math.abs(axis.x(at) - axis.x(pointer.to)) <= 6) : [];
  const row = (attributes, label, plot) => h("div", attributes, h("div", { class: "label" }, label), plot);
  const ticks = (label) => row({ class: "row ticks" }, label, drawTicks(axis));
  const hint = `${duration(axis.step / 1000)} per point. Drag to zoom.`;
  render(byId("timeline"),
    h("p", { class: "readout" }, near.length ? near.map(({ text }) => text).join("  \u00b7  ") : h("small", {}, hint)),
    ticks(h("b", {}, time(pointer?.to ?? axis.start + axis.points * axis.step))),
    LANES.map(([kind, title]) => row({ class: "row lane", "data-lane": kind }, title,
      drawLane(axis, markers.filter((marker) => marker.kind === kind), pointer))),
    panels.map(({ figure, title, format, lines, traced }) => row({ class: "row panel", "data-figure": figure }, [
      h("h3", {}, title),
      h("ul", { class: "legend" }, lines.map(({ name, color, values }) =>
        h("li", {}, h("i", { class: `c${color}` }), h("span", {}, name), h("b", {}, format(values[index] ?? undefined))))),
    ], drawPanel(axis, traced, format, marks, pointer))),
    ticks(null));
}

function drawControls() {
  const choices = (name, options) => h("span", { class: "choices", role: "group", "aria-label": name },
    options.map(([text, changes, chosen]) => h("a", { href: link(changes), "aria-current": chosen && "true" }, text)));
  const regions = cluster?.regions.map(({ region }) => region) ?? [];
  render(byId("history-controls"),
    cluster?.nodes.length > regions.length && choices("Series", ["", ...regions].map((region) =>
      [region || "All regions", { region }, region === asked.region])),
    choices("Percentile", ["p50", "p99"].map((rank) => [rank, { rank }, rank === asked.rank])),
    choices("Range", RANGES.map(([range, text]) => [text, { range, until: 0 }, range === asked.range && !asked.until])));
}

function drawEvents(events) {
  const newest = events.toReversed();
  render(byId("events"),
    events.length === 0 ? empty("Nothing happened in this range.")
      : table(["Time", "Kind", "Event", "Detail", ">Noted by"], newest.slice(0, eventsShown).map((event) => [
        h("a", { href: zoomLink(event.at_ms - 150_000, event.at_ms + 150_000) }, time(event.at_ms)),
        pill(toneOf(event), event.kind), event.title, h("span", { class: "wrap" }, detailOf(event)),
        event.nodes.length === 1 ? event.nodes[0].split("/").at(-1) : plural(event.nodes.length, "node"),
      ])),
    events.length > eventsShown && h("button", { "data-action": "more-events" }, "Show older events"));
}

// For a time that they no longer have, the nodes answer with their oldest one.
const hasExpired = () => loaded?.isAsked && asked.until > 0 && asked.until < loaded.data.start_ms;

function drawNotes() {
  const silent = cluster?.nodes.filter((node) => !node.reachable).map(({ node }) => node) ?? [];
  render(byId("history-notes"),
    loaded?.error && failure(loaded.error),
    hasExpired() && h("p", { class: "notice" }, `The nodes keep only the last day, and no longer have ${time(asked.until)}.`),
    silent.length > 0 && h("p", { class: "notice" },
      `Unreachable: ${silent.join(", ")}. Their history is the last copy that ${cluster.node} took.`));
}

function draw() {
  drawControls();
  drawNotes();
  if (!loaded?.data || hasExpired()) {
    drawn = null;
    ["timeline", "events"].forEach((id) => render(byId(id)));
    return;
  }
  prepare();
  drawTimeline();
  drawEvents(loaded.data.events);
}

function timeAt(event) {
  const left = byId("timeline-width").getBoundingClientRect().left;
  return event.clientX < left + MARGIN.left - 6 && !isDragging ? null : drawn.axis.at(event.clientX - left);
}

function follow(type, handler) {
  byId("timeline").addEventListener(type, (event) => {
    if (!drawn) return;
    handler(event, timeAt(event));
    drawTimeline();
  });
}

follow("pointermove", (_, at) => {
  pointer = at && { from: isDragging ? pointer.from : at, to: at };
});
follow("pointerdown", (event, at) => {
  pointer = at && { from: at, to: at };
  isDragging = Boolean(at) && event.button === 0;
  if (isDragging) byId("timeline").setPointerCapture(event.pointerId);
});
follow("pointerup", (_, at) => {
  const [from, to] = [pointer?.from, at].toSorted((one, other) => one - other);
  if (isDragging && drawn.axis.x(to) - drawn.axis.x(from) >= DRAG_PIXELS_MIN) location.hash = zoomLink(from, to);
  isDragging = false;
  pointer = at && { from: at, to: at };
});
follow("pointerleave", () => {
  [pointer, isDragging] = [null, false];
});
onAction("more-events", () => {
  eventsShown += 5 * EVENTS_PAGE;
  drawEvents(loaded.data.events);
});
new ResizeObserver(() => asked && byId("timeline-width").clientWidth && draw()).observe(byId("timeline-width"));

export const history = {
  open(parameters) {
    const number = (name) => Math.max(0, Math.floor(Number(parameters.get(name))) || 0);
    asked = {
      range: Math.min(number("range") || DAY_SECONDS, DAY_SECONDS),
      until: number("until"),
      region: new URLSearchParams(`r=${parameters.get("region") ?? ""}`).get("r"),
      rank: parameters.get("rank") === "p50" ? "p50" : "p99",
    };
    loaded = { data: loaded?.data, dueAt: 0 };
    eventsShown = EVENTS_PAGE;
    drawControls();
  },
  render(state) {
    const isFirst = cluster === null;
    ({ cluster } = state);
    if (isFirst) draw();
    else [drawControls, drawNotes].forEach((each) => each());
  },
  async refresh() {
    const current = loaded;
    if (performance.now() < current.dueAt || isDragging) return;
    current.dueAt = Infinity;
    const { range, until, region } = asked;
    const query = Object.entries({ range, until_ms: until, region }).filter(([, value]) => value);
    try {
      const data = await request(`v1/cluster/history?${new URLSearchParams(query)}`);
      Object.assign(current, { data, error: null, isAsked: true });
    } catch (error) {
      current.error = error;
    }
    current.dueAt = performance.now() + (current.error ? SAMPLE_MS : current.data.step_ms) / 2;
    if (current === loaded) draw();
  },
};

/** The newest sample of each node, by REGION/NODE. */
export const fetchLatest = async () => (await request("v1/cluster/history?range=5")).latest;

/** Of the `latest` samples, the known values of a figure; only those of `region` if it is given. */
export const valuesOf = (latest, figure, region) => Object.entries(latest)
  .filter(([name, sample]) => sample[figure] !== null && (!region || name.startsWith(`${region}/`)))
  .map(([, sample]) => sample[figure]);

/** The commands per second of a region or of all; null if no node has a recent sample. */
export function commandRate(latest, region) {
  const rates = valuesOf(latest, "commands_per_second", region);
  return rates.length ? rates.reduce((sum, each) => sum + each) : null;
}
