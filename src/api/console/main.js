// The frame around all pages: navigation, the connection, notices and dialogs.
import { call, followEvents } from "./api.js";
import { BacklogsPage, DeadLettersPage } from "./backlogs.js";
import { ClusterPage } from "./cluster.js";
import { NAME_PATTERN } from "./forms.js";
import { h, html, render, useLayoutEffect, useRef, useState } from "./lib.js";
import { OverviewPage } from "./overview.js";
import { badge, button, empty, failure, heading, icon, note } from "./parts.js";
import { PeoplePage, UserPage } from "./people.js";
import { QueuePage } from "./queue.js";
import { SignInPage } from "./sign-in.js";
import { kept, notify, on, route, setSession, state, update, useLoad } from "./state.js";
import { t } from "./text.js";
import { TopicPage } from "./topic.js";

const SECTIONS = /** @type {const} */ (["overview", "queues", "topics", "dead", "people", "cluster"]);

/** The page for an address. Its key stays while only the tab changes. @param {string[]} parts */
function page([section = "overview", name, tab, subscription, subscriptionTab]) {
  if (section === "overview") return h(OverviewPage, { key: section });
  if (section === "queues" && !name) return h(BacklogsPage, { key: section, kind: "queue" });
  if (section === "topics" && !name) return h(BacklogsPage, { key: section, kind: "topic" });
  if (section === "dead") return h(DeadLettersPage, { key: section });
  if (section === "cluster") return h(ClusterPage, { key: section });
  if (section === "queues" && name) return h(QueuePage, { key: `queue ${name}`, name, tab });
  if (section === "topics" && name && subscription) {
    const both = `${name}/${subscription}`;
    return h(QueuePage, { key: `subscription ${both}`, name: both, tab: subscriptionTab });
  }
  if (section === "topics" && name) return h(TopicPage, { key: `topic ${name}`, topic: name, tab });
  // In the API's paths `me` stands for the caller.
  const username = tab === "me" ? state.me?.username : tab;
  if (section === "people" && name === "users" && username) return h(UserPage, { key: `user ${tab}`, username });
  if (section === "people") return h(PeoplePage, { key: section, tab: name });
  return html`${heading({ title: t("noPage") })}
    <div class="card">${empty(t("noPage.title"), t("noPage.text"), html`<a href="#/">${t("nav.overview")}</a>`)}</div>`;
}

function footer() {
  /** @param {"language" | "theme"} name @param {[string, string][]} options */
  const select = (name, options) => html`<select aria-label=${t(name)} value=${state[name]} onChange=${(event) => {
    kept.set("localStorage", name, event.currentTarget.value);
    update({ [name]: event.currentTarget.value });
  }}>${options.map(([value, text]) => html`<option value=${value}>${text}</option>`)}</select>`;
  return html`<footer class="footer">
    <nav aria-label=${t("links")}>
      <a href="/docs/">${t("link.api")}</a><a href="/docs/websocket">WebSocket</a>
      <a href="/openapi.json">OpenAPI</a><a href="/mom/docs/">${t("link.original")}</a>
    </nav>
    <div class="actions">
      ${select("language", [["en", "English"], ["es", "Español"]])}
      ${select("theme", [["system", t("theme.system")], ["light", t("theme.light")], ["dark", t("theme.dark")]])}
    </div>
  </footer>`;
}

/** The token is forgotten here also if the node cannot be told. */
async function signOut() {
  const error = await call("delete", "/v1/sessions/current", {}).catch((error) => error);
  setSession(undefined);
  if (error) notify(t("signOut.untold"));
}

/** @param {string} current */
function sidebar(current) {
  const tone = /** @type {const} */ ({ connecting: "plain", live: "good", lost: "bad" })[state.connection];
  return html`<header class="sidebar">
    <div class="brand">
      <a href="#/"><img src="/console/icon.svg" alt="" />Tertulia</a>
      <span class="connection">${badge(t(`connection.${state.connection}`), tone)}</span>
    </div>
    <nav aria-label=${t("navigation")}>${SECTIONS.map((name) => html`
      <a href="#/${name}" aria-current=${name === current && "page"}>${icon(name)}${t(`nav.${name}`)}</a>`)}</nav>
    <div class="account">
      ${state.me && html`<a href="#/people/account">${state.me.username}</a>`}${button(t("signOut"), signOut, "small")}
    </div>
  </header>`;
}

/** Follows the event stream while the tab is in sight. A hidden tab costs the node nothing. */
function useEvents() {
  useLayoutEffect(() => {
    let following = new AbortController();
    function follow() {
      following.abort();
      following = new AbortController();
      if (!document.hidden) followEvents(following.signal);
    }
    follow();
    document.addEventListener("visibilitychange", follow);
    return () => {
      document.removeEventListener("visibilitychange", follow);
      following.abort();
    };
  }, []);
}

/**
 * When the element with the focus is removed, the keyboard goes on in the content, and not at the top of the page.
 * @param {{current: HTMLElement | null}} main
 */
function useFocusRescue(main) {
  useLayoutEffect(() => {
    /** @type {Element | null} */
    let focused = null;
    const remember = () => (focused = document.activeElement);
    const removals = new MutationObserver(() => {
      const isLost = focused && !focused.isConnected && document.activeElement === document.body;
      if (isLost) main.current?.focus({ preventScroll: true });
    });
    document.addEventListener("focusin", remember);
    removals.observe(document.body, { childList: true, subtree: true });
    return () => (document.removeEventListener("focusin", remember), removals.disconnect());
  }, []);
}

function Console() {
  const { parts } = route();
  const main = useRef(/** @type {HTMLElement | null} */ (null));
  // Something like `..` must not become a part of a request's path.
  const view = page(parts.every((part) => new RegExp(`^${NAME_PATTERN}$`).test(part)) ? parts : ["nowhere"]);
  // These lists look the same for every user, so they need not wait for the answer who this is.
  const isForAll = parts.length < 2 && parts[0] !== "people" && parts[0] !== "cluster";
  const shownKey = useRef(view.key);
  useEvents();
  useFocusRescue(main);
  const { error } = useLoad(async () => {
    const { token } = state;
    const me = await call("get", "/v1/users/me", {});
    if (token === state.token) update({ me });
  }, [], 10);
  useLayoutEffect(() => {
    // A screen reader and the keyboard begin at the top of another page.
    if (shownKey.current === view.key) return;
    shownKey.current = view.key;
    main.current?.focus({ preventScroll: true });
    scrollTo(0, 0);
  });
  return html`<div class="frame">
    ${button(t("skip"), () => main.current?.focus(), "skip")}
    ${sidebar(parts[0] ?? "overview")}
    <div class="column">
      <main ref=${main} tabindex="-1" class="stack">
        <div class="banner" role="status">${state.connection === "lost" && note("warn", t("connectionLost"))}</div>
        ${state.me || isForAll ? view : failure(error)}
      </main>
      ${footer()}
    </div>
  </div>`;
}

function App() {
  const [, redraw] = useState({});
  useLayoutEffect(() => on("state", () => redraw({})), []);
  document.documentElement.lang = state.language;
  document.documentElement.dataset.theme = state.theme;
  const { notice, dialogs, token } = state;
  const dismiss = html`<button type="button" class="quiet" aria-label=${t("dismiss")}
    onClick=${() => update({ notice: undefined })}>${icon("close")}</button>`;
  return html`
    ${token ? h(Console, { key: token }) : html`<div class="entrance">${h(SignInPage, {})}${footer()}</div>`}
    <div class="notice" role="status">
      ${notice && html`<div>${notice.error ? failure(notice.error) : html`<p>${notice.text}</p>`}${dismiss}</div>`}
    </div>
    ${dialogs.map(({ id, view }) => html`<div key=${id}>${view}</div>`)}`;
}

addEventListener("hashchange", () => update({ dialogs: [] }));
render(h(App, {}), /** @type {HTMLElement} */ (document.getElementById("console")));
