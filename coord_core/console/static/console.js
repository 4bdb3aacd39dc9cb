// Keeps the open page up to date: asks for it again every few seconds, and changes only what differs.  So focus, selection, scrolling
// and what is typed stay.  All pages also work without this script.
"use strict";

const REFRESHES = "x-refresh";
const WAITING = "x-waiting";
const FOLLOW_MS = 2000;
const main = document.getElementById("main");
const offline = document.getElementById("offline");
const pause = document.getElementById("pause");
const everyMs = Number(document.body.dataset.refresh) * 1000;
let paused = sessionStorage.getItem("paused") === "1";
let timer = 0;
let loadedAt = new Date();

// --- times: the server writes UTC, and visitors read their own time, with its zone -------------------------------------------------

const exact = new Intl.DateTimeFormat(undefined, {dateStyle: "full", timeStyle: "long"});
const today = new Intl.DateTimeFormat(undefined, {hour: "numeric", minute: "2-digit", second: "2-digit", timeZoneName: "short"});
const otherDay = new Intl.DateTimeFormat(undefined, {month: "short", day: "numeric", hour: "numeric", minute: "2-digit", timeZoneName: "short"});

function localize(root) {
  for (const each of root.querySelectorAll("time[datetime]")) {
    const when = new Date(each.dateTime);
    const isToday = when.toDateString() === new Date().toDateString();
    each.title = (each.className === "since" ? "Since " : "") + exact.format(when);
    if (each.className === "moment") each.textContent = (isToday ? today : otherDay).format(when);
  }
  // The times of a new filter are in the visitor's zone.  Those of a link keep the zone that it names.
  for (const field of root.querySelectorAll("input[name=zone][value='']")) {
    field.value = exact.resolvedOptions().timeZone;
    field.form.querySelector(".zone").textContent = field.value;
  }
}

// --- sorting: a table with several pages has links in its head instead, and the server sorts it ------------------------------------

const UNITS = {
  millisecond: 0.001, second: 1, minute: 60, hour: 3600, day: 86400, year: 365 * 86400,
  B: 1, KiB: 2 ** 10, MiB: 2 ** 20, GiB: 2 ** 30, TiB: 2 ** 40,
};
const collator = new Intl.Collator(undefined, {numeric: true});
// The chosen column and direction of each table, by the text of its head.
const orders = new Map();

function valueOf(cell) {
  const time = cell?.querySelector("time[datetime]");
  if (time) return Date.parse(time.dateTime) * (time.className === "since" ? -1 : 1);
  const text = (cell?.textContent ?? "").replaceAll(",", "").trim();
  if (!cell?.classList.contains("number") && !/^\d+$/.test(text)) return text === "–" ? "" : text;
  const parts = [...text.matchAll(/(\d+(?:\.\d+)?) (millisecond|second|minute|hour|day|year|B|[KMGT]iB)s?\b/g)];
  if (parts.length) return parts.reduce((sum, [, number, unit]) => sum + number * UNITS[unit], 0);
  return Number.isNaN(parseFloat(text)) ? "" : parseFloat(text);
}

function sort(table) {
  const order = orders.get(table.tHead.textContent);
  if (!order) return;
  const [column, sign] = order;
  for (const head of table.tHead.rows[0].cells) {
    if (head.cellIndex === column) head.setAttribute("aria-sort", sign > 0 ? "ascending" : "descending");
    else head.removeAttribute("aria-sort");
  }
  const rows = [...table.tBodies[0].rows].map(row => [valueOf(row.cells[column]), row]);
  const compare = (one, other) => typeof one === "number" && typeof other === "number" ? one - other : collator.compare(one, other);
  rows.sort(([one], [other]) => (one === "") - (other === "") || sign * compare(one, other)); // empty cells stay last
  table.tBodies[0].append(...rows.map(([, row]) => row));
}

function makeSortable(root) {
  for (const table of root.querySelectorAll("table:has(thead):not(:has(thead a))")) {
    if (table.tBodies[0].rows.length < 2) continue;
    for (const head of table.tHead.querySelectorAll("th:not(:has(.hidden))")) {
      const button = root.createElement("button");
      button.type = "button";
      button.append(...head.childNodes);
      head.append(button);
    }
    sort(table);
  }
}

document.addEventListener("click", event => {
  const head = event.target.closest("thead button")?.parentElement;
  if (!head) return;
  const table = head.closest("table"), sorted = head.getAttribute("aria-sort");
  const descends = sorted ? sorted === "ascending" : head.classList.contains("number");
  orders.set(table.tHead.textContent, [head.cellIndex, descends ? -1 : 1]);
  sort(table);
});

// --- changing only what differs ----------------------------------------------------------------------------------------------------

const keyOf = node => node.dataset?.key ?? node.id ?? "";

function isSame(old, fresh) {
  return old.nodeType === fresh.nodeType && old.nodeName === fresh.nodeName && keyOf(old) === keyOf(fresh);
}

function update(old, fresh) {
  if (old.isEqualNode(fresh)) return;
  if (old.nodeType !== Node.ELEMENT_NODE) {
    old.nodeValue = fresh.nodeValue;
    return;
  }
  for (const {name} of [...old.attributes]) if (!fresh.hasAttribute(name) && name !== "open") old.removeAttribute(name);
  for (const {name, value} of fresh.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  updateChildren(old, fresh);
}

function updateChildren(old, fresh) {
  const keyed = new Map([...old.children].filter(keyOf).map(child => [keyOf(child), child]));
  const wanted = new Set([...fresh.children].map(keyOf));
  let next = old.firstChild;
  for (const child of [...fresh.childNodes]) {
    while (next && keyOf(next) && !wanted.has(keyOf(next))) {
      const gone = next;
      next = next.nextSibling;
      gone.remove();
    }
    const known = keyed.get(keyOf(child));
    if (next && isSame(next, child)) {
      update(next, child);
      next = next.nextSibling;
    } else if (known && isSame(known, child)) {
      old.insertBefore(known, next);
      update(known, child);
    } else {
      old.insertBefore(document.adoptNode(child), next);
    }
  }
  while (next) {
    const gone = next;
    next = next.nextSibling;
    gone.remove();
  }
}

// --- asking again ------------------------------------------------------------------------------------------------------------------

const waitingNotices = () => [...main.querySelectorAll("#receipt [data-state=waiting]")].map(keyOf);
const isLive = () => everyMs && !paused;

// Returns the notices to show: the new ones of a page, after the outcomes that the server has sent before.
function mergeNotices(page, asked) {
  const old = document.getElementById("receipt")?.cloneNode(true), fresh = page.getElementById("receipt");
  fresh?.remove();
  for (const each of fresh?.querySelectorAll("noscript") ?? []) each.remove();
  if (!old) return fresh;
  const renewed = new Set([...asked, ...[...fresh?.children ?? []].map(keyOf)]);
  old.replaceChildren(...[...old.children].filter(each => !renewed.has(keyOf(each))), ...fresh?.children ?? []);
  return old;
}

function showAge(why) {
  const format = loadedAt.toDateString() === new Date().toDateString() ? today : otherDay;
  offline.textContent = `This page is not up to date, because ${why}. It is from ${format.format(loadedAt)}.`;
  offline.hidden = false;
}

// The visitor is back from another tab or page.  Until the console answers, the page says that it is old.
function resume() {
  if (isLive() && !document.hidden) {
    if (Date.now() - loadedAt > 2 * everyMs) showAge("it is still being updated");
    refresh();
  } else {
    plan();
  }
}

async function refresh() {
  try {
    const asked = waitingNotices();
    const headers = {[REFRESHES]: "1", [WAITING]: asked.join(" ")};
    const answer = await fetch(location.href, {headers, redirect: "error", signal: AbortSignal.timeout(30_000)});
    if (answer.status === 401) location.reload();
    if (!answer.headers.get("content-type")?.startsWith("text/html")) throw new Error(answer.statusText);
    const page = new DOMParser().parseFromString(await answer.text(), "text/html");
    decorate(page);
    const notices = mergeNotices(page, asked);
    if (isLive()) {
      if (notices) page.getElementById("offline").before(notices, "\n");
      updateChildren(main, page.getElementById("main"));
      updateChildren(document.querySelector("footer p"), page.querySelector("footer p"));
      document.title = page.title;
      loadedAt = new Date();
    } else if (asked.length) { // a form, or a paused page: only its notices change
      update(document.getElementById("receipt"), notices);
      offline.hidden = true;
      showPause();
    }
  } catch (error) {
    showAge("the console does not answer");
  }
  plan();
}

function plan() {
  clearTimeout(timer);
  if (document.hidden) return;
  if (isLive() || waitingNotices().length) timer = setTimeout(refresh, everyMs || FOLLOW_MS);
}

// --- what only a script can do -----------------------------------------------------------------------------------------------------

function decorate(root) {
  localize(root);
  makeSortable(root);
  if (!navigator.clipboard) return; // only with HTTPS, or on this machine
  for (const command of root.querySelectorAll(".command")) {
    const button = root.createElement("button");
    button.type = "button";
    button.className = "quiet copy";
    button.textContent = "Copy";
    command.append(button);
  }
}

document.addEventListener("click", async event => {
  const button = event.target.closest(".copy");
  if (!button) return;
  await navigator.clipboard.writeText(button.parentElement.querySelector("code").textContent);
  button.textContent = "Copied";
  setTimeout(() => { button.textContent = "Copy"; }, 1500);
});

function showPause() {
  pause.hidden = !everyMs;
  pause.setAttribute("aria-pressed", String(paused));
  pause.textContent = paused ? "Updates are paused" : "Pause updates";
  if (everyMs && paused) showAge("updates are paused");
}

pause.addEventListener("click", () => {
  paused = !paused;
  sessionStorage.setItem("paused", paused ? "1" : "0");
  showPause();
  if (paused) plan(); else refresh();
});
document.addEventListener("visibilitychange", resume);
// The back button can restore a page as it was.  A form or a paused page would stay so.
window.addEventListener("pageshow", event => { if (event.persisted && !isLive()) location.reload(); });

decorate(document);
showPause();
plan();
