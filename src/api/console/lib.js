// The libraries, in one place. Components are put in with `h`, because the type check sees their properties there.
import htm from "./vendor/htm.js";
import { h, render } from "./vendor/preact.js";
import { useEffect, useId, useLayoutEffect, useRef, useState } from "./vendor/hooks.js";

export { h, render, useEffect, useId, useLayoutEffect, useRef, useState };

/** @typedef {import("preact").ComponentChildren} View */
/** @typedef {(event: Event & {currentTarget: HTMLInputElement}) => unknown} Handler */

/**
 * Markup. What is put into it becomes text or a property, and is never parsed.
 * @type {(markup: TemplateStringsArray, ...values: (Handler | View)[]) => import("preact").VNode}
 */
export const html = htm.bind(/** @type {any} */ (h));
