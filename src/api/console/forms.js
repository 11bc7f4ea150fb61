// Fields, forms, and the dialogs that ask before something is done.
import { h, html, useId, useLayoutEffect, useRef, useState } from "./lib.js";
import { button, failure, icon } from "./parts.js";
import { notify, refresh, state, update } from "./state.js";
import { t } from "./text.js";
/** @import { View } from "./lib.js" */

export const NAME_PATTERN = "[A-Za-z0-9][A-Za-z0-9._\\-]{0,127}";

/**
 * @typedef {object} FieldOptions
 * @property {string} [hint]
 * @property {string | number} [value] What it has at first.
 * @property {[string, string][]} [options] Values and their texts: makes it a selection.
 * @property {number} [rows] Makes it a text area.
 * @property {import("preact").InputHTMLAttributes<HTMLInputElement>} [input]
 */

/**
 * The browser keeps what is typed, so no refresh can change it.
 * @param {FieldOptions & {name: string, label: string}} field
 */
function Field({ name, label, hint, value, options, rows, input }) {
  const id = useId();
  const shared = { id, name, "aria-describedby": hint && `${id}-hint`, autocomplete: "off", ...input };
  const typed = { ...shared, defaultValue: value, spellcheck: false, autocapitalize: "off" };
  return html`<div class="field">
    <label for=${id}>${label}</label>
    ${options
      ? html`<select ...${shared}>${options.map(([option, text]) =>
          html`<option value=${option} defaultSelected=${option === value}>${text}</option>`)}</select>`
      : rows ? html`<textarea rows=${rows} ...${typed} />` : html`<input ...${typed} />`}
    ${hint && html`<p class="hint" id="${id}-hint">${hint}</p>`}
  </div>`;
}

/** @param {string} name @param {string} label @param {FieldOptions} options */
export const field = (name, label, options = {}) => h(Field, { key: name, name, label, ...options });

/** A field for the name of a queue, topic or user. @param {string} name @param {string} label */
export const nameField = (name, label, hint = t("nameHint")) =>
  field(name, label, { hint, input: { required: true, pattern: NAME_PATTERN, title: t("nameHint") } });

/**
 * @param {string} name @param {string} label
 * @param {{hint?: string, value?: string, checked?: boolean, radio?: boolean}} options
 */
export const tick = (name, label, { hint, value = "on", checked, radio } = {}) => html`<label class="tick">
  <input type=${radio ? "radio" : "checkbox"} name=${name} value=${value} defaultChecked=${checked} />
  <span>${label}${hint && html` <span class="hint">${hint}</span>`}</span></label>`;

/** @param {string} legend @param {View} content */
export const group = (legend, content) => html`<fieldset><legend>${legend}</legend>${content}</fieldset>`;

/** What a form holds. */
export class Values {
  /** @param {HTMLFormElement} form */
  constructor(form) {
    this.data = new FormData(form);
  }

  /** @param {string} name */
  has = (name) => this.data.has(name);

  /** @param {string} name */
  text = (name) => String(this.data.get(name) ?? "");

  /** @param {string} name */
  optional = (name) => this.text(name).trim() || undefined;

  /** @param {string} name */
  number = (name) => (this.optional(name) === undefined ? undefined : Number(this.text(name)));

  /** @template {string} T @param {string} name @param {readonly T[]} offered */
  chosen = (name, offered) => offered.filter((value) => this.data.getAll(name).includes(value));

  /** Lines like `name=value`. @param {string} name */
  pairs(name) {
    const lines = this.text(name).split("\n").filter((line) => line.trim());
    const pairs = lines.map((line) => {
      const at = line.indexOf("=");
      if (at < 1) throw new Error(t("notAPair", { line }));
      return /** @type {const} */ ([line.slice(0, at).trim(), line.slice(at + 1).trim()]);
    });
    return pairs.length ? Object.fromEntries(pairs) : undefined;
  }
}

/** Runs `run` when a form is sent, once at a time. @param {(values: Values) => Promise<unknown>} run */
export function useSubmit(run) {
  const [status, setStatus] = useState(/** @type {{busy?: boolean, error?: unknown}} */ ({}));
  const running = useRef(false);
  /** @param {Event} event */
  async function submit(event) {
    event.preventDefault();
    if (running.current) return;
    running.current = true;
    setStatus({ busy: true });
    const values = new Values(/** @type {HTMLFormElement} */ (event.currentTarget));
    setStatus(await run(values).then(() => ({}), (error) => ({ error })));
    running.current = false;
  }
  return { ...status, submit };
}

let dialogCount = 0;

/** Opens a dialog above the page, which goes on refreshing beneath. @param {(close: () => void) => View} make */
export function openDialog(make) {
  const id = ++dialogCount;
  const close = () => update({ dialogs: state.dialogs.filter((dialog) => dialog.id !== id) });
  update({ dialogs: [...state.dialogs, { id, view: make(close) }] });
}

/** @param {{title: string, close: () => void, wide?: boolean, children?: View}} dialog */
export function Dialog({ title, close, wide, children }) {
  const id = useId();
  const element = useRef(/** @type {HTMLDialogElement | null} */ (null));
  useLayoutEffect(() => {
    const dialog = element.current;
    dialog?.showModal();
    dialog?.querySelector("form")?.querySelector(/** @type {"input"} */ ("input, select, textarea, button"))?.focus();
    // Closing returns the focus to where it was; removing would not.
    return () => dialog?.close();
  }, []);
  return html`<dialog ref=${element} class=${wide ? "large" : ""} aria-labelledby=${id} onClose=${close}>
    <div class="top">
      <h2 id=${id}>${title}</h2>
      <button type="button" class="quiet" aria-label=${t("close")} onClick=${close}>${icon("close")}</button>
    </div>
    ${children}
  </dialog>`;
}

/** @param {string} text @param {boolean | undefined} busy @param {boolean} [danger] */
export const submitButton = (text, busy, danger) =>
  html`<button class=${danger ? "destroy" : "primary"} aria-disabled=${Boolean(busy)}>${text}</button>`;

/**
 * @typedef {object} Question
 * @property {string} title
 * @property {string} [text] What will happen.
 * @property {View} [fields]
 * @property {string} confirm
 * @property {boolean} [danger]
 * @property {boolean} [wide]
 * @property {(values: Values) => Promise<string | void>} run Does it, and says what was done.
 */

/** @param {Question & {close: () => void}} question */
function Asking({ title, text, fields, confirm, danger, wide, run, close }) {
  const { busy, error, submit } = useSubmit(async (values) => {
    const said = await run(values);
    close();
    if (said) notify(said);
    refresh();
  });
  return h(Dialog, { title, close, wide }, html`<form class="stack" onSubmit=${submit}>
    ${text && html`<p>${text}</p>`}${fields}
    <div class="bottom">
      ${failure(error)}
      <div class="actions">${button(t("cancel"), close)}${submitButton(confirm, busy, danger)}</div>
    </div>
  </form>`);
}

/** Asks, and then acts. A refusal is shown in the dialog, which keeps what was typed. @param {Question} question */
export const ask = (question) => openDialog((close) => h(Asking, { ...question, close }));

/** Acts without a question, for what is undone as easily. @param {Promise<unknown>} action @param {string} done */
export async function act(action, done) {
  await action.then(() => notify(done), (error) => notify("", error));
  refresh();
}
