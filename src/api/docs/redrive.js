// The page /redrive. It is a client of /v1 like any other, and keeps the password only in its own field.
"use strict";
const element = (id) => document.getElementById(id);
/** Letters in one request, and letters that the page lists. */
const BATCH = 100;
/** The path of the queue or subscription whose letters are listed. */
let source;
/** Aborted by the button Stop; absent while no redrive runs. */
let running;

function say(text) {
  element("said").textContent = text;
}

async function call(path, body) {
  const bytes = new TextEncoder().encode(`${element("user").value}:${element("password").value}`);
  const answer = await fetch(source + path, {
    method: body ? "POST" : "GET",
    headers: { authorization: `Basic ${btoa(String.fromCharCode(...bytes))}`, "content-type": "application/json" },
    body: body && JSON.stringify(body),
    signal: AbortSignal.timeout(30_000),
  });
  const json = await answer.json();
  if (!answer.ok) throw new Error(json.detail ?? json.title);
  return json;
}

function chosenIds() {
  return [...document.querySelectorAll("#letters input:checked")].map((box) => box.value);
}

function enableButtons() {
  element("all").disabled = element("look").querySelector("button").disabled = Boolean(running);
  element("chosen").disabled = Boolean(running) || chosenIds().length === 0;
  element("stop").disabled = !running;
}

/** Lists the oldest letters, and returns how many are listed. */
async function list() {
  const page = async (query) => (await call(`/messages?include=body&limit=${BATCH}${query}`)).items;
  const moved = (await page("")).filter((message) => message.dead_letter && message.state !== "dead");
  const letters = [...moved, ...(await page("&state=dead"))].slice(0, BATCH);
  element("letters").replaceChildren();
  for (const { id, body, content_type: type, dead_letter: died } of letters) {
    const row = element("letters").insertRow();
    const box = Object.assign(document.createElement("input"), { type: "checkbox", value: id, ariaLabel: id });
    const reason = [died?.reason, died?.detail].filter(Boolean).join(": ");
    for (const content of [box, body?.slice(0, 200) ?? `(${type})`, died?.queue ?? "", reason]) {
      row.insertCell().append(content);
    }
  }
  element("redrive").hidden = letters.length === 0;
  return letters.length;
}

/** Waits until a time of `performance.now()`, or until Stop is pressed. */
function pauseUntil(time) {
  const ends = AbortSignal.any([running.signal, AbortSignal.timeout(Math.max(0, Math.ceil(time - performance.now())))]);
  return new Promise((resolve) => (ends.aborted ? resolve() : ends.addEventListener("abort", resolve)));
}

/** Redrives the letters with these ids, or all. `done` holds the counts, also when a request fails. */
async function redrive(ids, done) {
  const rate = element("rate").valueAsNumber || Infinity;
  const batch = Math.min(Math.ceil(rate / 10), BATCH);
  const began = performance.now();
  let whole = ids?.length ?? Infinity;
  while (!running.signal.aborted) {
    const wish = ids ? { message_ids: ids.splice(0, batch) } : { max_messages: Math.min(batch, whole - done.moved) };
    const answer = await call("/redrives", wish);
    done.moved += answer.moved_count;
    done.skipped = answer.skipped_count + (ids ? done.skipped : 0);
    // Letters that die again meanwhile must not keep this going for ever.
    if (!ids) whole = Math.min(whole, done.moved + answer.remaining_count);
    Object.assign(element("progress"), { hidden: false, max: whole, value: done.moved });
    say(`${done.moved} of ${whole} are back.`);
    if (ids ? ids.length === 0 : done.moved >= whole) return;
    await pauseUntil(began + (done.moved * 1000) / rate);
  }
}

element("look").addEventListener("submit", async (event) => {
  event.preventDefault();
  const [first, name] = element("source").value.trim().split("/").map(encodeURIComponent);
  source = name ? `/v1/topics/${first}/subscriptions/${name}` : `/v1/queues/${first}`;
  element("redrive").hidden = true;
  try {
    const count = await list();
    say(count === BATCH ? `The oldest ${BATCH} dead letters.` : `Dead letters: ${count}.`);
  } catch (error) {
    say(`Nothing to show: ${error.message}`);
  }
  enableButtons();
});

element("redrive").addEventListener("submit", async (event) => {
  event.preventDefault();
  const done = { moved: 0, skipped: 0 };
  let failure = "";
  running = new AbortController();
  enableButtons();
  for (const step of [() => redrive(event.submitter.id === "chosen" ? chosenIds() : undefined, done), list]) {
    await step().catch((error) => (failure ||= ` Then it failed: ${error.message}`));
  }
  const skipped = done.skipped ? ` Leased, or without a way back: ${done.skipped}.` : "";
  say(`Brought back: ${done.moved}.${skipped}${failure}`);
  running = undefined;
  element("progress").hidden = true;
  enableButtons();
});

element("letters").addEventListener("change", enableButtons);
element("stop").addEventListener("click", () => running.abort());
// Enter in this field would press the first button, which moves every letter.
element("rate").addEventListener("keydown", (event) => event.key === "Enter" && event.preventDefault());
