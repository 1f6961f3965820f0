// A line chart over time, in SVG. The legend shows the latest values, or those under the pointer.

import { h, render, svg } from "./dom.js";
import { time } from "./format.js";
import { WINDOW_MS_MAX } from "./history.js";

const HEIGHT = 150;
const MARGIN = { top: 8, right: 6, bottom: 20, left: 48 };
const WINDOWS_MS = [60_000, 120_000, WINDOW_MS_MAX];
// Samples further apart than this are not joined: the node did not answer, or the tab was hidden.
const GAP_MS = 8000;

/** The smallest round number that is at least `value` and whose half is round too. */
function ceiling(value) {
  const power = 10 ** Math.floor(Math.log10(value));
  return [1, 2, 4, 6, 10].find((step) => step * power >= value) * power;
}

const look = (line) => `c${line.color}${line.dashed ? " dashed" : ""}`;

export class Plot {
  #pointer = null;
  #data = null;

  /** `format` shows a value; `topMin` is the smallest top of the axis. */
  constructor(element, format, topMin) {
    Object.assign(this, { element, format, topMin });
    const follow = (x) => {
      this.#pointer = x;
      if (this.#data) this.draw(...this.#data);
    };
    element.addEventListener("pointermove", (event) => follow(event.clientX - element.getBoundingClientRect().left));
    element.addEventListener("pointerleave", () => follow(null));
  }

  /** `series`: [{name, color (an index), dashed, value(sample)}]; `value` may return null or undefined. */
  draw(samples, series) {
    this.#data = [samples, series];
    const width = Math.max(this.element.clientWidth, 200);
    const end = samples.at(-1)?.at ?? 0;
    const span = WINDOWS_MS.find((each) => each >= end - (samples[0]?.at ?? 0)) ?? WINDOW_MS_MAX;
    const top = ceiling(Math.max(this.topMin, ...series.flatMap((line) => samples.map((s) => line.value(s) ?? 0))));
    const [right, bottom] = [width - MARGIN.right, HEIGHT - MARGIN.bottom];
    const x = (at) => right - ((end - at) / span) * (right - MARGIN.left);
    const y = (value) => bottom - (value / top) * (bottom - MARGIN.top);

    const path = (line) => samples.map((sample, index) => {
      const [value, before] = [line.value(sample), samples[index - 1]];
      if (value == null) return "";
      const joined = before && line.value(before) != null && sample.at - before.at < GAP_MS;
      return `${joined ? "L" : "M"}${x(sample.at).toFixed(1)} ${y(value).toFixed(1)}${joined ? "" : "h0"}`;
    }).join("");

    const distance = (sample) => Math.abs(x(sample.at) - this.#pointer);
    const pointed = this.#pointer !== null && samples.toSorted((one, other) => distance(one) - distance(other))[0];
    const shown = pointed || samples.at(-1);
    const caption = (at, anchor, text) => svg("text", { x: at, y: HEIGHT - 4, "text-anchor": anchor }, text);
    render(this.element,
      svg("svg", { class: "plot", viewBox: `0 0 ${width} ${HEIGHT}`, height: HEIGHT, "aria-hidden": "true" },
        [0, top / 2, top].map((value) => [
          svg("line", { class: "grid", x1: MARGIN.left, x2: right, y1: y(value), y2: y(value) }),
          svg("text", { x: MARGIN.left - 8, y: y(value) + 4, "text-anchor": "end" }, value && this.format(value)),
        ]),
        caption(MARGIN.left, "start", `${span / 60_000} min ago`),
        caption(right, "end", pointed ? time(pointed.at) : "now"),
        series.map((line) => svg("path", { class: `series ${look(line)}`, d: path(line) })),
        pointed && svg("line", { class: "cursor", x1: x(pointed.at), x2: x(pointed.at), y1: MARGIN.top, y2: bottom })),
      h("ul", { class: "legend" }, series.map((line) => h("li", {},
        h("i", { class: look(line) }),
        line.name, h("b", {}, this.format(shown && line.value(shown)))))));
  }
}
