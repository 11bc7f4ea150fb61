// Counts as they are, and their curves over the last hour.
import { call } from "./api.js";
import { h, html, useState } from "./lib.js";
import { failure } from "./parts.js";
import { useLoad } from "./state.js";
import { bytes, clock, number, rate, span, t } from "./text.js";
/** @import { Sample } from "tertulia-api" */
/** @typedef {Exclude<keyof Sample, "at">} Measure */

const STATES = /** @type {const} */ (["ready", "leased", "delayed", "dead"]);
const TIME_TOPS = [10, 30, 60, 120, 600, 1200, 3600, 7200, 21_600, 43_200];

/** @param {Pick<Sample, (typeof STATES)[number] | "bytes" | "oldest_age_seconds"> | undefined} counts */
export function tiles(counts) {
  /** @param {string} label @param {string | undefined} value @param {string} [color] */
  const tile = (label, value, color) => html`<div>
    <dt>${color && html`<i class="swatch ${color}" />`}${label}</dt><dd>${value ?? "–"}</dd></div>`;
  const age = counts?.oldest_age_seconds;
  return html`<dl class="tiles">
    ${STATES.map((name) => tile(t(`measure.${name}`), counts && number(counts[name]), name))}
    ${tile(t("measure.oldest_age_seconds"), age ? span(age) : undefined)}
    ${tile(t("measure.bytes"), counts && bytes(counts.bytes))}
  </dl>`;
}

/** A round number above `most`, of which the half is round too. @param {number} most */
function roundTop(most) {
  const power = 10 ** Math.floor(Math.log10(Math.max(most, 2)));
  return power * ([2, 4, 6, 8, 10].find((step) => step * power >= most) ?? 10);
}

/** @param {number} most */
const timeTop = (most) => TIME_TOPS.find((top) => top >= most) ?? roundTop(most / 86_400) * 86_400;

/**
 * @param {{title: string, samples: Sample[], step: number, measures: readonly Measure[],
 *   format: (value: number) => string, topOf?: (most: number) => number}} curve
 */
function Curve({ title, samples, step, measures, format, topOf = roundTop }) {
  const [pointed, setPointed] = useState(/** @type {number | undefined} */ (undefined));
  const times = samples.map(({ at }) => Date.parse(at));
  const [first = 0, last = 0] = [times[0], times.at(-1)];
  const most = (/** @type {Measure} */ measure) => Math.max(0, ...samples.map((sample) => sample[measure]));
  const top = topOf(Math.max(...measures.map(most)));
  const x = (/** @type {number} */ at) => (((times[at] ?? 0) - first) / (last - first)) * 100;
  // Where the node has no samples the line has a gap.
  const joins = (/** @type {number} */ at) => (times[at] ?? 0) - (times[at - 1] ?? -Infinity) < step * 3000;
  const line = (/** @type {Measure} */ measure) => samples.map((sample, at) =>
    `${joins(at) ? "L" : "M"}${x(at).toFixed(2)} ${(100 - (sample[measure] / top) * 100).toFixed(2)}`).join("");
  /** @param {Event} event */
  function point(event) {
    const box = /** @type {Element} */ (event.currentTarget).getBoundingClientRect();
    const time = first + ((/** @type {PointerEvent} */ (event).clientX - box.left) / box.width) * (last - first);
    setPointed(times.findLastIndex((at) => at <= time + step * 500));
  }
  const sample = samples.at(pointed ?? -1);
  // The tiles have newer counts than the last sample, and two numbers for one thing would confuse.
  const tellsValues = pointed !== undefined || format === rate;
  const described = measures.map((measure) =>
    t("curve.highest", { name: t(`measure.${measure}`), value: format(most(measure)) }));
  const style = last - first < 600_000 ? "medium" : "short";
  return html`<section class="card curve">
    <h2>${title}${pointed !== undefined && sample && html`<span>${clock(Date.parse(sample.at), "medium")}</span>`}</h2>
    ${samples.length < 2 ? html`<p class="waiting muted">${t("curve.waiting")}</p>` : html`<div class="plot">
      <div class="scale" aria-hidden="true">${[top, top / 2, 0].map((at) => html`<span>${format(at)}</span>`)}</div>
      <svg viewBox="0 0 100 100" preserveAspectRatio="none" role="img" aria-label="${title}. ${described.join(" ")}"
        onPointerMove=${point} onPointerLeave=${() => setPointed(undefined)}>
        <path class="grid" d="M0 0H100M0 50H100M0 100H100" />
        ${measures.toReversed().map((measure) => html`<path class=${measure} d=${line(measure)} />`)}
        ${pointed !== undefined && html`<path class="pointer" d="M${x(pointed)} 0V100" />`}
      </svg>
      <div class="times" aria-hidden="true"><span>${clock(first, style)}</span><span>${clock(last, style)}</span></div>
    </div>
    <ul class="legend">${measures.map((measure) => html`<li><i class="swatch ${measure}" />
      ${t(`measure.${measure}`)} <b>${tellsValues && format(sample?.[measure] ?? 0)}</b></li>`)}</ul>`}
  </section>`;
}

/**
 * The curves of a queue, a topic or a subscription, or of all.
 * @param {{queue?: string, topic?: string, subscription?: string}} of
 */
export function Curves({ queue, topic, subscription }) {
  function load() {
    if (queue) return call("get", "/v1/queues/{queue}/history", { path: { queue } });
    if (!topic) return call("get", "/v1/history", {});
    if (!subscription) return call("get", "/v1/topics/{topic}/history", { path: { topic } });
    return call("get", "/v1/topics/{topic}/subscriptions/{subscription}/history", { path: { topic, subscription } });
  }
  const { data, error } = useLoad(load, [queue, topic, subscription], 5);
  const shared = { samples: data?.samples ?? [], step: data?.step_seconds ?? 10 };
  return html`${!data && failure(error)}<div class="curves">
    ${h(Curve, { ...shared, title: t("messages"), measures: STATES, format: number })}
    ${h(Curve, { ...shared, title: t("curve.rates"), measures: ["in_per_second", "out_per_second"], format: rate })}
    ${h(Curve, { ...shared, title: t("curve.age"), measures: ["oldest_age_seconds"], format: span, topOf: timeTop })}
  </div>`;
}
