/** Line and bar charts over time, drawn by uPlot. The legend above a chart shows its newest values as text. */

import { h } from "./dom.js";
import { timeOfDay } from "./format.js";

const HEIGHT_PX = 190;
/** Minimum length of the time axis. Until the whole range is recorded, the axis starts where the recording starts. */
const RANGE_MIN_S = 60;
const TIME_STEPS_S = [10, 30, 60, 120, 300, 600, 900];
const BINARY_STEPS = Array.from({ length: 50 }, (_, power) => 2 ** power);
const BAR_STEPS = [1, 2, 3, 4, 6, 12, 24, 48, 96, 240, 480];
const AXIS_FONT = "12px system-ui, sans-serif";

export class Chart {
  #title;
  #lines;
  #format;
  #minTop;
  #isBinary;
  #barLabel;
  #labels = [];
  #label = h("li", { class: "muted" });
  #plot;
  #stage = h("div", { class: "stage" });
  #legend;
  #data;
  #rangeS = 900;
  #observer = new ResizeObserver(() => this.#resize());
  #redraw = () => this.#draw();

  /**
   * Creates a chart. Each line is `{ label, value(point) }`. `format` formats a value, and `note` describes the chart.
   * The value axis extends at least to `minTop`. If `isBinary` is set, as for bytes, its steps are powers of two.
   *
   * If `barLabel(point)` is given, the points are evenly spaced under these labels, and the first line is drawn as
   * bars.
   */
  constructor({ title, note, format, lines, minTop = 1, isBinary = false, barLabel }) {
    this.#title = title;
    this.#lines = lines;
    this.#format = format;
    this.#minTop = minTop;
    this.#isBinary = isBinary;
    this.#barLabel = barLabel;
    this.#legend = lines.map(({ label }, index) => {
      const value = h("span", { class: "figure" });
      const item = h(
        "li",
        {},
        h("span", { class: `swatch line-${index + 1}`, "aria-hidden": true }),
        label,
        " ",
        value,
      );
      return { item, value };
    });
    this.element = h(
      "figure",
      { class: "chart" },
      h("figcaption", {}, h("h2", {}, title), note && h("p", { class: "muted" }, note)),
      h(
        "ul",
        { class: "legend" },
        barLabel && this.#label,
        this.#legend.map(({ item }) => item),
      ),
      this.#stage,
    );
    this.#observer.observe(this.#stage);
    document.addEventListener("theme", this.#redraw);
  }

  /** Draws the points of the last `rangeS` seconds. A bar chart draws all points. */
  update(points, rangeS) {
    this.#rangeS = rangeS;
    if (this.#barLabel) this.#labels = points.map(this.#barLabel);
    const times = points.map(({ atMs }, index) => (this.#barLabel ? index : atMs / 1000));
    const columns = this.#lines.map(({ value }) => points.map((point) => value(point) ?? null));
    this.#data = [times, ...columns];
    if (this.#plot) this.#plot.setData(this.#data);
    else this.#draw();
    this.#showValues(points.length - 1);
  }

  destroy() {
    this.#observer.disconnect();
    document.removeEventListener("theme", this.#redraw);
    this.#plot?.destroy();
  }

  #showValues(index) {
    this.#label.textContent = this.#labels[index];
    this.#legend.forEach(({ value }, line) => {
      const text = this.#format(this.#data?.[line + 1]?.[index] ?? undefined);
      if (value.textContent !== text) value.textContent = text;
    });
  }

  /** Returns the start and the end of the time axis, in Unix seconds. */
  #timeRange() {
    const now = Date.now() / 1000;
    const first = this.#data[0][0] ?? now;
    return [Math.max(now - this.#rangeS, Math.min(first, now - RANGE_MIN_S)), now];
  }

  #resize() {
    const width = this.#stage.clientWidth;
    if (this.#plot && width) this.#plot.setSize({ width, height: HEIGHT_PX });
    else if (this.#data) this.#draw();
  }

  #configureBars({ scales, axes: [places, values], series: [, bars, ...lines] }) {
    const { paths } = window.uPlot;
    scales.x = { time: false, range: () => [-0.5, this.#labels.length - 0.5] };
    Object.assign(places, {
      size: 38,
      space: 90,
      incrs: BAR_STEPS,
      grid: { show: false },
      // Break labels into two lines, so that the first and the last label fit on a phone.
      values: (_plot, shown) => shown.map((index) => this.#labels[index]?.replace(/(?<=[a-z]),? /, "\n")),
    });
    // Bars are counts, so their axis has no fractions.
    values.incrs = Array.from({ length: 16 }, (_, power) => [1, 2, 5].map((step) => step * 10 ** power)).flat();
    Object.assign(bars, { paths: paths.bars({ size: [0.8, 64] }), fill: bars.stroke, width: 0 });
    for (const line of lines) line.points = { show: true, size: 6, fill: line.stroke };
  }

  #draw() {
    const width = this.#stage.clientWidth;
    if (!width || !this.#data) return;
    this.#plot?.destroy();
    const style = getComputedStyle(document.documentElement);
    const colour = (name) => style.getPropertyValue(name).trim();
    const axis = {
      stroke: colour("--muted"),
      grid: { stroke: colour("--line"), width: 1 },
      ticks: { show: false },
      font: AXIS_FONT,
    };
    const options = {
      width,
      height: HEIGHT_PX,
      padding: [10, 30, 0, 0],
      legend: { show: false },
      cursor: { y: false, drag: { x: false, y: false }, points: { size: 6 } },
      scales: {
        x: { range: () => this.#timeRange() },
        y: { range: (_plot, _least, most) => [0, Math.max(most * 1.1, this.#minTop)] },
      },
      axes: [
        {
          ...axis,
          size: 26,
          space: 80,
          incrs: TIME_STEPS_S,
          values: (_plot, times, _axis, _space, step) => times.map((time) => timeOfDay(time * 1000, step < 60)),
        },
        {
          ...axis,
          size: (_plot, texts) => 14 + 7 * Math.max(3, ...(texts ?? []).map(({ length }) => length)),
          ...(this.#isBinary && { incrs: BINARY_STEPS }),
          values: (_plot, values) => values.map((value) => this.#format(value)),
        },
      ],
      series: [
        {},
        ...this.#lines.map(({ label }, index) => ({
          label,
          stroke: colour(`--line-${index + 1}`),
          width: 2,
          dash: [undefined, [6, 3], [2, 3], [8, 3, 2, 3]][index],
          points: { show: false },
        })),
      ],
      hooks: {
        setCursor: [(plot) => this.#showValues(plot.cursor.idx ?? this.#data[0].length - 1)],
      },
    };
    if (this.#barLabel) this.#configureBars(options);
    this.#plot = new window.uPlot(options, this.#data, this.#stage);
    this.#plot.root.setAttribute("role", "img");
    this.#plot.root.setAttribute("aria-label", `${this.#title}, drawn over time; the newest values are beside it`);
  }
}
