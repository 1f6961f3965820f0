// The parts of the timeline in SVG: its time axis, a panel of lines, and a lane of markers. All share one `axis`.

import { svg } from "./dom.js";
import { clock } from "./format.js";

export const MARGIN = { left: 56, right: 10 };
const PANEL = { height: 76, top: 10, bottom: 70 };
const LANE_HEIGHT = 20;
const TICKS_MS = [5, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 10_800, 21_600, 43_200].map((s) => s * 1000);
const TICK_PIXELS_MIN = 84;

/** Maps the times of a history response to `width` pixels, and back. */
export function makeAxis({ start_ms: start, step_ms: step, points }, width, lastEventMs) {
  const end = Math.max(start + points * step, lastEventMs);
  const scale = (width - MARGIN.left - MARGIN.right) / (end - start);
  const every = TICKS_MS.find((each) => each * scale >= TICK_PIXELS_MIN) ?? TICKS_MS.at(-1);
  // Ticks fall on round local times.
  const offset = new Date(start).getTimezoneOffset() * 60_000;
  const ticks = [];
  for (let at = Math.ceil((start - offset) / every) * every + offset; at <= end; at += every) ticks.push(at);
  return {
    start, end, step, points, width, ticks, every,
    x: (at) => MARGIN.left + (at - start) * scale,
    at: (x) => Math.min(end, Math.max(start, start + (x - MARGIN.left) / scale)),
  };
}

/** The smallest round number that is at least `value`; in multiples of 1024 if `binary`. */
function ceiling(value, binary) {
  const unit = binary ? 1024 ** Math.floor(Math.log2(value) / 10) : 1;
  const power = 10 ** Math.floor(Math.log10(value / unit));
  const top = [1, 1.5, 2, 3, 4, 6, 8, 10].find((step) => step * power >= value / unit) * power;
  return unit * (binary && top === 1500 ? 1024 : top);
}

const frame = (axis, height, ...children) =>
  svg("svg", { class: "plot", viewBox: `0 0 ${axis.width} ${height}`, height, "aria-hidden": "true" }, children);

const rule = (name, x, top, bottom) => svg("line", { class: name, x1: x, x2: x, y1: top, y2: bottom });

/** The pointer's line, or the times that it is selecting. `pointer`: {from, to} in Unix ms. */
function overlay(axis, height, pointer) {
  if (!pointer) return null;
  const [left, right] = [pointer.from, pointer.to].map(axis.x).toSorted((one, other) => one - other);
  return right > left
    ? svg("rect", { class: "selection", x: left, width: right - left, y: 0, height })
    : rule("cursor", left, 0, height);
}

export const drawTicks = (axis) => frame(axis, 20, axis.ticks.map((at) =>
  svg("text", { x: Math.min(axis.x(at), axis.width - 26), y: 14, "text-anchor": "middle" },
    clock(at, axis.every < 60_000))));

/** The top of a panel's scale, and the path of each line. `lines`: [{values}], with null for a gap. */
export function trace(axis, lines, { topMin, binary }) {
  const highest = lines.reduce((most, { values }) => Math.max(most, ...values), topMin);
  const top = ceiling(highest, binary);
  const path = (values) => values.map((value, index) => {
    if (value === null) return "";
    const x = axis.x(axis.start + (index + 0.5) * axis.step).toFixed(1);
    const y = (PANEL.bottom - (value / top) * (PANEL.bottom - PANEL.top)).toFixed(1);
    return values[index - 1] == null ? `M${x} ${y}h0` : `L${x} ${y}`;
  }).join("");
  return { top, paths: lines.map(({ values, color }) => ({ color, d: path(values) })) };
}

/** `marks`: the times of the events that are drawn through all panels. */
export const drawPanel = (axis, { top, paths }, format, marks, pointer) => frame(axis, PANEL.height,
  svg("g", {}, axis.ticks.map((at) => rule("grid", axis.x(at), PANEL.top, PANEL.bottom))),
  [[PANEL.top, format(top)], [PANEL.bottom, "0"]].map(([y, text]) => [
    svg("line", { class: "grid", x1: MARGIN.left, x2: axis.width - MARGIN.right, y1: y, y2: y }),
    svg("text", { x: MARGIN.left - 8, y: y + 4, "text-anchor": "end" }, text),
  ]),
  svg("g", {}, marks.map(({ at, tone }) => rule(`mark ${tone}`, axis.x(at), 0, PANEL.height))),
  svg("g", {}, paths.map(({ color, d }) => svg("path", { class: `series c${color}`, d }))),
  overlay(axis, PANEL.height, pointer));

/** `markers`: [{at, tone, text}]. */
export const drawLane = (axis, markers, pointer) => frame(axis, LANE_HEIGHT,
  svg("line", { class: "grid", x1: MARGIN.left, x2: axis.width - MARGIN.right, y1: 10, y2: 10 }),
  svg("g", {}, markers.map(({ at, tone, text }) =>
    svg("circle", { class: `marker ${tone}`, cx: axis.x(at).toFixed(1), cy: 10, r: 4.5 }, svg("title", {}, text)))),
  overlay(axis, LANE_HEIGHT, pointer));
