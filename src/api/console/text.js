// Words and numbers in the user's language.
import { state } from "./state.js";
import { ADMIN_TEXTS } from "./texts-admin.js";
import { COMMON_TEXTS } from "./texts-common.js";
import { MESSAGES_TEXTS } from "./texts-messages.js";

const TEXTS = { ...COMMON_TEXTS, ...MESSAGES_TEXTS, ...ADMIN_TEXTS };
/** @typedef {keyof typeof TEXTS} Key */

/**
 * A text with its `{places}` filled. Of `one|many` the value `n` chooses.
 * @param {Key} key @param {Record<string, string | number>} values
 */
export function t(key, values = {}) {
  const forms = (TEXTS[key][state.language === "es" ? 1 : 0] ?? key).split("|");
  return (forms.at(values.n === 1 ? 0 : -1) ?? "").replace(/{(\w+)}/g, (_, name) => {
    const value = values[name] ?? "";
    return typeof value === "number" ? number(value) : value;
  });
}

/**
 * The text for a word of the API. The API may get more words, which are shown as they are.
 * @param {string} family @param {string} word @param {string} otherwise
 */
export function named(family, word, otherwise = word) {
  const key = `${family}.${word}`;
  return key in TEXTS ? t(/** @type {Key} */ (key)) : otherwise;
}

/** A stranger's text, in which characters that turn the direction of writing are spelled out. @param {string} text */
export const unturned = (text) =>
  text.replace(/[\u202a-\u202e\u2066-\u2069]/g, (mark) => `\\u${mark.charCodeAt(0).toString(16)}`);

/** The browser's own way to write numbers and times, if it is one of the chosen language. */
const locale = () => navigator.language.match(`^${state.language}-[A-Z]{2}\\b`)?.[0] ?? state.language;

/** Formats are slow to make, and a table needs hundreds. @type {Map<string, Intl.NumberFormat>} */
const formats = new Map();

/** @param {number} value @param {number} decimals */
export function number(value, decimals = 0) {
  const key = state.language + decimals;
  const format = formats.get(key) ?? new Intl.NumberFormat(locale(), { maximumFractionDigits: decimals });
  formats.set(key, format);
  return format.format(value);
}

/** @param {number} value */
export const rate = (value) => number(value, value < 1 ? 2 : value < 100 ? 1 : 0);

/** @param {number} value */
export function bytes(value) {
  const power = Math.min(Math.floor(Math.log2(Math.max(value, 1)) / 10), 4);
  const scaled = value / 1024 ** power;
  return `${number(scaled, scaled < 100 ? 1 : 0)}\u00a0${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

/** A span of time in its two largest units. @param {number} seconds */
export function span(seconds) {
  const whole = Math.max(0, Math.round(seconds));
  const counts = [whole / 86_400, (whole / 3600) % 24, (whole / 60) % 60, whole % 60].map(Math.floor);
  const first = counts.findIndex(Boolean);
  const parts = ["d", "h", "min", "s"].map((unit, at) => (counts[at] ? `${counts[at]}\u00a0${unit}` : ""));
  return first < 0 ? "0\u00a0s" : parts.slice(first, first + 2).filter(Boolean).join("\u00a0");
}

/** @param {string} time */
export const moment = (time) =>
  new Date(time).toLocaleString(locale(), { dateStyle: "medium", timeStyle: "medium" });

/** @param {number} ms @param {"short" | "medium"} timeStyle */
export const clock = (ms, timeStyle) => new Date(ms).toLocaleTimeString(locale(), { timeStyle });

/** "5 min ago" or "in 5 min". @param {string} time */
export function relative(time) {
  const seconds = (Date.parse(time) - Date.now()) / 1000;
  const unit = [86_400, 3600, 60].find((length) => Math.abs(seconds) >= length) ?? 1;
  const rough = span(Math.round(Math.abs(seconds) / unit) * unit);
  return t(seconds > 0.5 ? "time.in" : "time.ago", { span: rough });
}
