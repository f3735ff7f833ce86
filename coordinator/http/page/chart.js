// Draws the throughput and latency charts for the last five minutes.

import { draw, make } from "./dom.js";
import { duration } from "./words.js";

const SPANS = 60;
const SPAN_S = 5;
const HEIGHT = 40;

/** Decisions per second, as bars: committed below, aborted above. */
export function throughput(spans) {
  const peak = Math.max(0, ...spans.map((span) => span.committed + span.aborted));
  const most = Math.max(1, peak);
  const bars = spans.flatMap(({ committed, aborted }, index) => [
    committed && bar(spans, index, "committed", 0, committed / most),
    aborted && bar(spans, index, "aborted", committed / most, (committed + aborted) / most),
  ]).filter(Boolean);
  const recent = spans.slice(-3, -1); // the last one is still being counted
  const sum = (name) => recent.reduce((total, span) => total + span[name], 0);
  const perS = (sum("committed") + sum("aborted")) / (Math.max(1, recent.length) * SPAN_S);
  return figure("Decisions per second", rate(perS), `peak ${rate(peak / SPAN_S)}`, bars);
}

/** Decision latency on a logarithmic scale: the median in front, and the 95th percentile behind. */
export function latency(spans) {
  const size = (waitS) => Math.log10(1 + waitS * 1000);
  const most = size(Math.max(0.001, ...spans.map((span) => span.p95_s ?? 0)));
  const bars = spans.flatMap((span, index) => (span.median_s === null ? [] : [
    bar(spans, index, "aborted", 0, size(span.p95_s) / most),
    bar(spans, index, "committed", 0, size(span.median_s) / most),
  ]));
  const last = spans.findLast((span) => span.median_s !== null);
  const half = last ? duration(last.median_s * 1000) : "–";
  return figure("Median time to a decision", half, last ? `95 % within ${duration(last.p95_s * 1000)}` : "no decision yet", bars);
}

/** A bar between two fractions of the chart's height. */
function bar(spans, index, name, from, to) {
  const height = Math.max(to - from, 0.03) * HEIGHT; // a short one can still be seen
  const x = SPANS - spans.length + index + 0.1;
  return draw("rect", { class: name, x, y: HEIGHT * (1 - from) - height, width: 0.8, height });
}

const rate = (perS) => (perS >= 10 ? Math.round(perS).toLocaleString() : perS.toFixed(1));

function figure(title, value, beside, shapes) {
  const chart = draw("svg", { viewBox: `0 0 ${SPANS} ${HEIGHT}`, preserveAspectRatio: "none", "aria-hidden": "true" });
  chart.append(...shapes);
  return make("figure", { class: "figure wide" },
    make("figcaption", {}, title),
    make("strong", {}, value), make("span", { class: "quiet" }, beside),
    chart, make("small", { class: "quiet axis" }, make("span", {}, "5 minutes ago"), make("span", {}, "now")));
}
