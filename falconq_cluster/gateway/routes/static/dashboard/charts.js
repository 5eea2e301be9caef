// Small pictures of numbers that stand beside them.

import { draw, make, number, rate } from "./dom.js";

const WIDTH = 120;
const HEIGHT = 28;
const SLOTS_MIN = 12; // A new curve fills its picture soon, and is then pressed together.

// A series as a line with its scale; `format` writes a value.
export function sparkline({ values, spanMs }, format) {
  const most = Math.max(0, ...values);
  return make("div", { class: "curve" }, plot(values, most), scale(format(most), spanMs));
}

// Each line fills its picture from zero to its peak: without this, a lag of 5 looks like one of 5,000.
const scale = (peak, spanMs) =>
  make("small", { class: "scale" }, spanMs ? `peak ${peak}, last ${Math.round(spanMs / 1000)} s` : "measuring …");

// The numbers beside the line say the same to those who don't see it.
function plot(values, most) {
  const picture = {
    class: "spark",
    viewBox: `0 0 ${WIDTH} ${HEIGHT}`,
    preserveAspectRatio: "none",
    "aria-hidden": "true",
  };
  const base = draw("line", { class: "base", x1: 0, x2: WIDTH, y1: HEIGHT - 1, y2: HEIGHT - 1 });
  if (values.length < 2) return draw("svg", picture, base);
  const step = WIDTH / (Math.max(values.length, SLOTS_MIN) - 1);
  const start = WIDTH - step * (values.length - 1);
  const points = values.map(
    (value, place) => `${(start + place * step).toFixed(1)},${(HEIGHT - 1 - (value / (most || 1)) * (HEIGHT - 4)).toFixed(1)}`,
  );
  const area = `M${start.toFixed(1)},${HEIGHT} L${points.join(" L")} L${WIDTH},${HEIGHT} Z`;
  return draw(
    "svg",
    picture,
    base,
    draw("path", { class: "area", d: area }),
    draw("polyline", { class: "line", points: points.join(" ") }),
  );
}

// A line for each priority level, the most urgent first, all to one scale.
export function levelRates(curves, order) {
  const most = Math.max(0, ...order.flatMap((name) => curves.of(name).values));
  const spanMs = Math.max(0, ...order.map((name) => curves.of(name).spanMs));
  const line = (name) =>
    make(
      "div",
      { class: "rate" },
      plot(curves.of(name).values, most),
      make("span", {}, name, " ", make("b", {}, rate(curves.of(name).latest))),
    );
  return make("div", { class: "rates" }, [...order].reverse().map(line), scale(rate(most), spanMs));
}

// Number for each priority level, the most urgent first, and their shares as a bar.
export function levels(counts, order) {
  const names = [...order].reverse();
  const total = names.reduce((all, name) => all + (counts[name] ?? 0), 0);
  let start = 0;
  const parts = names.map((name, place) => {
    const width = total ? ((counts[name] ?? 0) / total) * WIDTH : 0;
    const part = draw("rect", {
      class: shade(place, names.length),
      x: start.toFixed(2),
      width: width.toFixed(2),
      y: 0,
      height: 4,
    });
    start += width;
    return part;
  });
  const bar = draw(
    "svg",
    { class: "bar", viewBox: `0 0 ${WIDTH} 4`, preserveAspectRatio: "none", "aria-hidden": "true" },
    parts,
  );
  const texts = names.map((name, place) =>
    make(
      "span",
      { class: counts[name] ? "level" : "level none" },
      make("i", { class: shade(place, names.length), "aria-hidden": "true" }),
      name,
      " ",
      make("b", {}, number(counts[name] ?? 0)),
    ),
  );
  return make("div", { class: "levels" }, bar, make("div", { class: "names" }, texts));
}

const shade = (place, count) => `shade${count < 2 ? 0 : Math.floor((place / (count - 1)) * 3)}`;

export function meter(share, label) {
  return draw(
    "svg",
    {
      class: `bar meter ${share > 0.9 ? "bad" : ""}`,
      viewBox: `0 0 ${WIDTH} 4`,
      preserveAspectRatio: "none",
      role: "img",
      "aria-label": label,
    },
    draw("rect", { class: "rest", width: WIDTH, height: 4 }),
    draw("rect", { class: "used", width: (share * WIDTH).toFixed(2), height: 4 }),
  );
}
