// The status page. It asks its own agent for what has changed (`page.json`, made by page/live.rs), keeps all of it in `lines`, and
// brings the page to what these say. Only what is another than before is touched, so that a selection, the focus, and the place that
// one reads at stay. All text goes in through text nodes, since names and reasons come from other machines.
"use strict";

/** Between an answer and the next question: the agent waits until it has something to say. */
const PAUSE_MS = 250;
const ANSWER_WITHIN_MS = 10000;
const PHASES = ["pre_notification", "load_balancer", "worker_migration", "viewer_draining", "cleanup"];
/** Rows of a long table that are drawn at first, and how many more each time. */
const ROWS = 20;

const at = (id) => document.getElementById(id);

/** What the agent has told: by key, such as `node/dist-1`. */
const lines = new Map();
let since = "";
let version = null;
/** The agent's time at its last answer. */
let now = 0;
/** Streams and workers that nothing ails are here, too, however many there are. */
let all = false;

// ---- Drawing

/** An element. `facts` are its attributes; one of them, `key`, tells it from others beside it. */
const make = (tag, facts, ...inside) => fill(document.createElement(tag), facts, inside);

/** The same for a drawing; its namespace is that of the one in the page. */
const shape = (tag, facts, ...inside) => fill(document.createElementNS(at("drawing").namespaceURI, tag), facts, inside);

function fill(element, facts, inside) {
  for (const [name, value] of Object.entries(typeof facts === "string" ? { class: facts } : facts ?? {})) {
    if (name === "key") element.key = value;
    else if (value !== null && value !== undefined && value !== "" && value !== false) element.setAttribute(name, value);
  }
  element.append(...inside.flat(Infinity).filter((part) => part || part === 0));
  return element;
}

/** Brings an element's children to what they are to be, by as few changes as will do. */
function arrange(parent, wanted) {
  const keyed = new Map([...parent.childNodes].filter((node) => node.key).map((node) => [node.key, node]));
  const kept = new Set(wanted.map((node) => node.key));
  for (const [key, node] of keyed) if (!kept.has(key)) node.remove();
  let place = parent.firstChild;
  // Newer browsers move an element with its focus. None moves a selection along.
  const move = (node, before) => {
    const { anchorNode, anchorOffset, focusNode, focusOffset } = getSelection();
    const isSelected = node.contains(anchorNode) || node.contains(focusNode);
    if (parent.moveBefore) parent.moveBefore(node, before);
    else parent.insertBefore(node, before);
    if (isSelected) getSelection().setBaseAndExtent(anchorNode, anchorOffset, focusNode, focusOffset);
  };
  for (const node of wanted) {
    const old = node.key ? keyed.get(node.key) : !place?.key && place?.nodeName === node.nodeName ? place : null;
    if (!old) {
      parent.insertBefore(node, place);
      continue;
    }
    // Where one moved down, it is that one which is moved, and not all that come after it.
    if (old !== place && place.nextSibling === old) move(place, null);
    else if (old !== place) move(old, place);
    if (old !== node) match(old, node);
    place = old.nextSibling;
  }
  while (place) {
    const gone = place;
    place = place.nextSibling;
    gone.remove();
  }
}

function match(old, node) {
  if (old.nodeType === Node.TEXT_NODE) {
    if (old.data !== node.data) old.data = node.data;
    return;
  }
  for (const { name } of [...old.attributes]) if (!node.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of node.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  old.madeOf = node.madeOf;
  arrange(old, [...node.childNodes]);
}

const put = (element, ...inside) => arrange(element, [...make("div", null, ...inside).childNodes]);

// ---- Words

const words = (name) => String(name).replaceAll("_", " ");
const several = (count, what) => `${count.toLocaleString("en")} ${what}${count === 1 ? "" : "s"}`;
const attention = (count) => `${count} ${count === 1 ? "needs" : "need"} attention`;
const known = (figure) => (figure === null || figure === undefined ? "?" : String(figure));
// A figure and its unit stay on one line.
const percent = (share) => (share === null || share === undefined ? "?" : `${share}\u00a0%`);
const seconds = (ms) => (ms === null || ms === undefined ? "–" : `${(ms / 1000).toFixed(ms < 10000 ? 2 : 0)}\u00a0s`);

function scaled(figure, units) {
  if (figure === null || figure === undefined) return "?";
  const [unit, size] = units.find(([, size]) => figure >= size) ?? units.at(-1);
  return `${(figure / size).toFixed(figure < 10 * size ? 1 : 0)}\u00a0${unit}`;
}
const bits = (figure) => figure === 0 ? "0\u00a0bit/s" : scaled(figure, [["Gbit/s", 1e9], ["Mbit/s", 1e6], ["kbit/s", 1e3]]);
const bytes = (figure) => scaled(figure, [["TB", 1e12], ["GB", 1e9], ["MB", 1e6]]);

function span(ms) {
  const s = Math.max(0, Math.round(ms / 1000));
  if (s < 100) return `${s}\u00a0s`;
  if (s < 6000) return `${Math.round(s / 60)}\u00a0min`;
  return s < 172800 ? `${Math.round(s / 3600)}\u00a0h` : `${Math.round(s / 86400)}\u00a0d`;
}

/** Keys of a kind in their order, `dist-2` before `dist-10`, until one comes or goes. */
const orders = new Map();
const { compare } = new Intl.Collator("en", { numeric: true });

/** All lines of a kind, with what stands behind it in their keys. */
function of(kind) {
  const begin = `${kind}/`;
  if (!orders.has(kind)) orders.set(kind, [...lines.keys()].filter((key) => key.startsWith(begin)).sort(compare));
  return orders.get(kind).map((key) => [key.slice(begin.length), lines.get(key)]);
}

const strong = (name) => make("strong", "name", name);
const badge = (how, text) => make("span", `badge ${how}`, text);

/** What stands in a column that says nothing. */
const NOTHING = new Set(["", "–", "?", "0"]);

/** A table that a screen reader knows for one also where a narrow screen shows each row as a card. A row is made anew only when
 * something that it is `madeOf` is another than before. */
function table(parent, label, columns, rows) {
  const name = (column) => column.replace(/^#/, "");
  const number = (column) => (column.startsWith("#") ? "number" : "");
  if (parent.firstChild?.nodeName !== "TABLE") {
    const head = columns.map((column) => make("th", { class: number(column), role: "columnheader", scope: "col" }, name(column)));
    parent.replaceChildren(make("table", { role: "table", "aria-label": label },
      make("thead", { role: "rowgroup" }, make("tr", { role: "row" }, head)), make("tbody", { role: "rowgroup" })));
  }
  const body = parent.querySelector("tbody");
  const drawn = new Map([...body.children].map((row) => [row.key, row]));
  arrange(body, rows.map(({ key, madeOf, how, cells }) => {
    const old = drawn.get(key);
    if (old?.madeOf.every((part, i) => part === madeOf[i])) return old;
    const row = make("tr", { key, class: how, role: "row" }, cells().map((cell, i) => make(i === 0 ? "th" : "td", { class: number(columns[i]),
      role: i === 0 ? "rowheader" : "cell", scope: i === 0 ? "row" : null, "data-label": name(columns[i]) }, cell)));
    row.madeOf = madeOf;
    return row;
  }));
  const all = [...body.children];
  [...parent.querySelectorAll("thead th")].forEach((head, i) => {
    const isEmpty = i > 0 && all.every(({ children }) => NOTHING.has(children[i].textContent));
    for (const cell of [head, ...all.map(({ children }) => children[i])]) if (cell.hidden !== isEmpty) cell.hidden = isEmpty;
  });
}

// ---- The verdict

const SEVERITY = { critical: "bad", warning: "warn", note: "faint" };

/** The command that was copied last, and until when the page says so. */
let copied = { command: "", until: 0 };

/** What helps is a command, with where to run it before it, and what it needs behind it. */
function help(text) {
  const [, place, command, rest] = /^(?:on ([^:]+): )?((?:runuser|mtxfleet|kubectl|docker|systemctl|journalctl|timedatectl|redis-cli|df|grep|dig|nft|ufw|scp|sed|certbot) .*?)(, (?:with|for|to|if|after) .*)?$/
    .exec(text) ?? [];
  if (!command) return make("p", "next", make("b", null, "Next step: "), text);
  return make("p", "next", make("b", null, "Run"), place ? [" on ", strong(place)] : "", ": ", make("code", null, command),
    " ", make("button", { type: "button", class: "copy", "aria-label": `Copy: ${command}` },
      copied.command === command && Date.now() < copied.until ? "Copied" : "Copy"), rest?.slice(1));
}

function problem({ problem, severity, concerns, more = 0, means, helps, since }) {
  const who = concerns.flatMap(({ name, why }, i) => [i > 0 ? ", " : "", strong(name), why ? ` (${why})` : ""]);
  return make("li", { key: problem, class: SEVERITY[severity] },
    make("p", null, badge(SEVERITY[severity], severity), " ", make("b", null, means),
      make("small", null, ` ${problem}, for ${span(now - since)}`)),
    make("p", null, "Affects ", who, more > 0 ? ` and ${more} more` : ""), help(helps));
}

function judge() {
  const { well, summary, problems } = lines.get("health");
  put(at("verdict"), summary);
  at("verdict").className = well ? "good" : SEVERITY[problems[0]?.severity] ?? "warn";
  at("problems").hidden = problems.length === 0;
  put(at("problems"), problems.map(problem));
}

// ---- Nodes

/** What a node is, in one word, and how good that is. Those that need somebody come first. */
const ORDER = ["dead", "suspect", "ill", "draining", "starting", "serving", "offline"];
const STATES = { dead: "down", suspect: "not responding", ill: "unhealthy", serving: "in service", offline: "out of service" };
function condition({ liveness, load }) {
  if (liveness !== "alive") return [liveness, liveness === "dead" ? "bad" : "warn"];
  if (!load || load.server.is === "unknown" && load.state === "active") return ["starting", "warn"];
  if (load.state === "draining") return ["draining", "warn"];
  if (load.state === "offline") return ["offline", "faint"];
  return load.server.is !== "up" || load.health?.ills?.length > 0 ? ["ill", "bad"] : ["serving", "good"];
}

const ILLS = { server: "MediaMTX is not responding", api: "the MediaMTX API returns errors", rtsp: "the RTSP port is not responding",
  streams: "all streams have stalled", disk: "the recordings disk is full" };

/** Why a camera delivers nothing, where its name alone does not say it. */
const SILENT = { password: "wrong or missing password", forbidden: "the camera denies access to this stream", refused: "connection refused",
  no_answer: "connected, but no response", not_rtsp: "not an RTSP server", certificate: "certificate not trusted",
  no_tcp: "RTSP over TCP not supported", no_udp: "RTSP over UDP not supported", busy: "the camera has too many connections",
  sends_nothing: "connected, but no video", other: "see the agent's log" };
const silence = (why) => SILENT[why] ?? words(why);

function notes({ liveness, load, cameras, role }, discarded) {
  const last = load?.old ? `, last report ${span(load.old)} ago` : "";
  if (liveness === "dead") return `confirmed down by a second node${last}`;
  if (liveness === "suspect") return `not responding to other nodes${last}`;
  if (!load) return "";
  const { server, health = {}, redis, declines } = load;
  const ills = health?.ills ?? [];
  const found = [
    server.why && `${server.is === "away" ? ILLS.server : ILLS.api}: ${server.why}`,
    ...ills.filter((ill) => !server.why || !["server", "api"].includes(ill)).map((ill) => ILLS[ill] ?? words(ill)),
    ills.length > 0 && health.restarts > 0 && `MediaMTX restarted ${several(health.restarts, "time")}`,
    health?.hopeless && "needs replacement",
    ...(health?.unreachable ?? []).map((other) => `cannot reach the RTSP port of ${other}`),
    redis === false && "cannot reach Redis",
    load.old && `metrics are ${span(load.old)} old`,
    ...load.notes,
    cameras?.problem && `inventory: ${cameras.problem}`,
  ];
  for (const [name, what] of [["unreachable", "sending no data"], ["refused", "rejected by MediaMTX"],
    ["in_the_way", "in conflict with a path in mediamtx.yml"], ["wrong", "skipped as invalid"]]) {
    const { count = 0, first = [] } = cameras?.[name] ?? {};
    const why = (camera) => (name === "unreachable" && cameras.why?.[camera] ? ` (${silence(cameras.why[camera])})` : "");
    found.push(count > 0 && `${several(count, "camera")} ${what}: ${first.slice(0, 3).map((camera) => camera + why(camera)).join(", ")}`);
  }
  const scaling = lines.get(`role/${role}`);
  found.push(declines && scaling && !scaling.off && `autoscaling cannot drain it: ${declines}`, load.anybody_publishes && "accepts publishers without authentication",
    discarded > 0 && `${several(discarded, "packet")} discarded for slow readers`);
  return found.filter(Boolean).join("; ");
}

/** How full a node is by bandwidth; unknown is shown as unknown, never as empty. */
function fullness(used, capacity) {
  if (used === null || used === undefined || !capacity) return bits(used);
  const share = Math.min(100, Math.round(used / capacity * 100));
  return [make("meter", { min: 0, max: 100, high: 90, value: share, "aria-label": `${share} % of ${bits(capacity)}` }), " ", bits(used)];
}

function nodeTable(parent, role, members) {
  const ingests = role === "ingestion";
  const load = !role ? ["#Cameras", "#Workers", "#Viewers", "Inbound", "Outbound"] : ingests ? ["#Cameras", "Inbound"] : ["#Workers", "#Viewers", "Outbound"];
  const columns = [...(role ? [] : ["Machine"]), "Node", "State", ...load, "#CPU", "#Memory", "#Disk free", "Zone", "Version", "MediaMTX", "Notes"];
  const rows = members.map(([node, member], i) => {
    const leader = lines.get(`role/${member.role}`)?.leader;
    const continues = !role && members[i - 1]?.[1].machine === member.machine;
    const [state, how] = condition(member);
    // What a silent node carries now, nobody knows.
    const figures = member.liveness === "alive" ? lines.get(`figures/${node}`) : null;
    const up = member.started && member.liveness === "alive" ? `, up ${span(now - member.started)}` : "";
    const cells = () => {
      const [cameras, workers, viewers, inbound, outbound, cpu, memory, disk, discarded] = figures ?? [];
      const capacity = member.load?.capacity;
      return [
        ...(role ? [] : [make("span", "name", member.machine)]),
        [role ? make("span", "name", node) : make("span", { title: node }, member.role), node === leader && [" ", badge("", "orchestrator")], member.load?.protected && [" ", badge("", "protected")]],
        badge(how, STATES[state] ?? state),
        ...(!role ? [known(cameras), known(workers), known(viewers), bits(inbound), fullness(outbound, capacity)]
          : ingests ? [known(cameras), fullness(inbound, capacity)] : [known(workers), known(viewers), fullness(outbound, capacity)]),
        percent(cpu), percent(memory), bytes(disk), member.zone || "–", `${member.version || "?"}${up}`, member.load?.mediamtx || "–", notes(member, discarded)];
    };
    return { key: node, madeOf: [member, figures, node === leader, up, continues],
      how: [(how === "faint" || state === "dead") && "gone", continues && "continues"].filter(Boolean).join(" "), cells };
  });
  table(parent, role ? `${role} nodes` : "Machines", columns, rows);
}

function orchestrator(role, view, serving) {
  if (!view || view.off) return make("span", "empty", "Autoscaling is off.");
  const epoch = view.epoch === null ? "" : `, term ${view.epoch}`;
  const parts = [view.leader ? make("span", null, "Autoscaling is run by ", strong(view.leader), epoch)
    : make("span", null, make("strong", null, "No orchestrator"), epoch && ` (last term: ${view.epoch})`)];
  if (!view.leader) {
    const cause = serving === 0 ? `No ${role} node is in service, so none can be elected`
      : `No ${role} node currently holds the lease`;
    parts.push(make("span", "why", `${cause}${view.why && ` (${view.why})`}. Autoscaling will not remove nodes.`
      + " If Redis is down, it can still add nodes."));
  }
  if (view.plan) {
    const { id, size, drains } = view.plan;
    parts.push(make("span", null, `Target: ${several(size, "node")} (plan ${id.epoch}.${id.number})`));
    parts.push(...drains.map(({ node, why }) => make("span", null, `Draining ${node}: ${why}`)));
  }
  if (view.dry_run) parts.push(badge("warn", "dry run: decisions are not applied"));
  if (view.paused) parts.push(badge("warn", `paused on ${view.paused.by}${view.paused.why && `: ${view.paused.why}`}`));
  return parts;
}

// ---- The last day of a cluster

const clock = (ms) => new Date(ms).toLocaleTimeString([], { hour: "2-digit", minute: "2-digit", hour12: false });

/** What the load needed, in nodes, beneath those that served; where nobody sizes, the load itself. */
function lastDay(role) {
  const { step, slots, decided } = lines.get(`day/${role}`) ?? { slots: [] };
  if (slots.length === 0) return [];
  const end = now;
  const begin = Math.max(end - 86400000, Math.min(slots[0][0], end - 900000));
  const x = (ms) => (1000 * (Math.min(Math.max(ms, begin), end) - begin) / (end - begin)).toFixed(1);
  const isSized = slots.some(([, , , need]) => need !== null);
  const most = (of) => Math.max(...slots.map(of));
  const [height, loadHeight] = [axisTop(most(([, serving, , need]) => Math.max(serving, need ?? 0))), axisTop(most(([, , load]) => load))];
  const y = (figure, top = height) => (100 - 100 * figure / top).toFixed(1);
  const bars = (of, how, top) => shape("path", { class: how, d: slots.map((slot) => {
    const [low, high] = of(slot);
    return high > low ? `M${x(slot[0])} ${y(low, top)}V${y(high, top)}H${x(slot[0] + step)}V${y(low, top)}Z` : "";
  }).join("") });
  const serving = slots.map(([from, nodes], i) => `${i > 0 && slots[i - 1][0] + step === from ? "L" : "M"}${x(from)} ${y(nodes)}H${x(from + step)}`);
  const marks = decided.filter(([when]) => when >= begin).map(([when, grows, what]) => shape("path", { key: `${when}`, class: grows ? "grown" : "shrunk",
    d: `M${x(when)} 0V100` }, shape("title", null, `${clock(when)} ${what}`)));
  const short = slots.filter(([, nodes, , need]) => need > nodes).length * step;
  const spare = slots.reduce((sum, [, nodes, , need]) => sum + Math.max(0, nodes - Math.ceil(need ?? nodes)), 0) / slots.length;
  const peak = slots.reduce((one, other) => (other[2] > one[2] ? other : one));
  const counts = slots.map(([, nodes]) => nodes);
  const [least, many] = [Math.min(...counts), Math.max(...counts)];
  const served = `${least === many ? "" : `${least} to `}${several(many, "node")}`;
  const carries = role === "ingestion" ? "Cameras streaming" : "Viewer and worker connections";
  const chart = (title, top, legend, ...paths) => make("figure", "day", make("figcaption", null, make("b", null, title), legend),
    make("div", "plot", make("div", "axis", [top, top / 2, 0].map((tick) => make("span", null, tick.toLocaleString("en")))),
      shape("svg", { viewBox: "0 0 1000 100", preserveAspectRatio: "none", role: "img", "aria-label": `${title} on ${role} nodes over time` },
        shape("path", { class: "grid", d: "M0 0H1000M0 50H1000M0 100H1000" }), paths),
      make("p", "times", make("span", null, clock(begin)), make("span", null, clock((begin + end) / 2)), make("span", null, "now"))));
  return [
    chart("Nodes in service", height, [make("span", "key serving", served), isSized && make("span", "key load", "needed for the load"),
      short > 0 && make("span", "key short", `too few for ${span(short)}`),
      isSized && make("span", null, `${spare.toFixed(1)} spare on average`),
      marks.length > 0 && [make("span", "key grown", "scaled up"), make("span", "key shrunk", "scaled down")]],
    isSized && [bars(([, , , need]) => [0, need ?? 0], "load"), bars(([, nodes, , need]) => [nodes, need ?? 0], "short")], marks,
    shape("path", { class: "serving", d: serving.join("") })),
    chart(carries, loadHeight, make("span", "key load", peak[2] > 0 ? `peak of ${peak[2].toLocaleString("en")} at about ${clock(peak[0])}` : "none"),
      bars(([, , load]) => [0, load], "load", loadHeight))];
}

/** The top of a value axis: a round number whose half is a whole number. */
function axisTop(highest) {
  const unit = 2 * 10 ** Math.max(0, Math.floor(Math.log10(Math.max(highest, 1) / 4)));
  return Math.max(1, Math.ceil(highest / unit)) * unit;
}

/** What came of a decision, and how to show it. */
function outcome({ outcome: { is, launch, cancel, drain }, effect }) {
  const undone = { dry_run: " (dry run)", paused: " (paused)", grow_only: " (no Redis)" }[effect] ?? "";
  if (is === "grow") {
    return make("span", "good", `scale up: ${[launch && `launch ${launch}`, cancel && `return ${cancel} to service`].filter(Boolean).join(", ")}${undone}`);
  }
  return is === "shrink" ? make("span", "warn", `scale down: drain ${drain}${undone}`) : make("span", "faint", "no change");
}

function decisionTable(parent, role, decisions) {
  if (decisions.length === 0) return put(parent, make("p", "empty", "No decisions yet."));
  const cells = (decision, when) => {
    const { reasons, victims, loads } = decision;
    const counts = ["serving", "launching", "draining", "unhealthy"].filter((name, i) => i === 0 || decision[name] > 0);
    const seen = [...counts.map((name) => `${decision[name]} ${name}`), ...loads.map(([metric, figure, missing]) =>
      `${metric.endsWith("bound") ? bits(figure) : figure} ${metric}${missing ? ` (not reported by ${several(missing, "node")})` : ""}`)];
    const why = [...reasons, ...victims.map(({ node, why }) => `draining ${node} because ${why}`)];
    return [when, outcome(decision), why.join("; "), seen.join(", ")];
  };
  const rows = decisions.reverse().map(([key, decision]) => {
    const when = decision.last === null ? `now, for ${span(now - decision.first)}` : `${span(now - decision.last)} ago`;
    return { key, madeOf: [decision, when], cells: () => cells(decision, when) };
  });
  table(parent, `Recent decisions for ${role} nodes`, ["When", "Decision", "Reason", "Inputs"], rows);
}

function drainCard([node, { drain, liveness }]) {
  const reached = PHASES.indexOf(drain.phase);
  const phases = PHASES.map((phase, i) => make("li", { class: i < reached ? "done" : i === reached ? "now" : "",
    "aria-current": i === reached ? "step" : null }, `${i + 1} ${words(phase).replace("pre ", "pre-")}`));
  const left = drain.deadline - now;
  const waits = drain.waiting_for.map((reason) => make("li", null, reason));
  if (drain.waiting_more > 0) waits.push(make("li", "faint", `and ${drain.waiting_more} more`));
  return make("div", { key: drain.id, class: "card" }, strong(node),
    ` has been draining for ${span(now - drain.started)} (${left > 0 ? `deadline in ${span(left)}` : "past its deadline"})`, make("ol", "phases", phases),
    waits.length > 0 ? make("ul", "waits", waits)
      : make("span", "faint", liveness === "alive" ? "Continuing to the next phase." : "The node is not responding."),
    make("p", "next", make("b", null, "To cancel"), ": ", make("code", null, `mtxfleet undrain ${node}`)));
}

const some = (streams, more) => `${streams.join(", ")}${more > 0 ? ` and ${more} more` : ""}`;

function drains(members) {
  const draining = members.filter(([, member]) => member.drain);
  const moving = members.filter(([, member]) => member.moves).map(([node, { moves, role }]) =>
    make("li", { key: moves.id }, strong(node), role === "distribution" ? " is moving workers of " : " is moving ",
      some(moves.streams.map(([stream, to]) => (to ? `${stream} to ${to}` : stream)), moves.more) || "cameras"));
  const moved = (lines.get("moves") ?? []).map(({ from, to, at, streams, more }) => [at,
    make("li", { key: `${from}/${to}/${at}` }, make("small", null, `${span(now - at)} ago: `), `${some(streams, more)} moved from `, strong(from),
      " to ", strong(to), ".")]);
  const ended = (lines.get("drains") ?? []).map(({ node, at, completed, crashed, details }) => [at,
    make("li", { key: `${node}/${at}` }, make("small", null, `${span(now - at)} ago: `),
      crashed ? [badge("bad", "crash"), " ", strong(node), " stopped responding without a drain"]
        : completed ? [strong(node), " was drained"] : ["The drain of ", strong(node), " was cancelled"],
      details ? ` ${completed ? "in" : "after"} ${span(details.duration_ms)}. ${details.clients}` : ".",
      details?.reason && details.reason !== "requested by an operator" && make("small", null, ` Reason: ${details.reason}`))]);
  const rebalanced = members.flatMap(([node, member]) => (member.rebalanced ?? []).map(([at, text]) => [at,
    make("li", { key: `${node}/load/${at}` }, make("small", null, `${span(now - at)} ago: `), strong(node), ` ${text}.`)]));
  const past = [...ended, ...moved, ...rebalanced].sort(([one], [other]) => other - one).map(([, item]) => item);
  at("draining").hidden = draining.length === 0;
  at("drains").hidden = moving.length + past.length === 0;
  put(at("draining").querySelector(".cards"), draining.map(drainCard));
  put(at("drains").querySelector(".moves"), moving, past);
  return draining.length;
}

function nodes() {
  const members = of("node");
  const counts = new Map();
  const versions = new Map();
  for (const [, member] of members) {
    const [state] = condition(member);
    counts.set(state, (counts.get(state) ?? 0) + 1);
    if (member.version && member.liveness !== "dead") versions.set(member.version, (versions.get(member.version) ?? 0) + 1);
  }
  const ranked = members.map((member) => [ORDER.indexOf(condition(member[1])[0]), member]);
  const ordered = ranked.sort(([one], [other]) => one - other).map(([, member]) => member);
  const machines = [...new Set(ordered.map(([, member]) => member.machine))];
  const areShared = machines.length < members.length;
  at("machines").hidden = !areShared;
  nodeTable(at("machines").querySelector(".nodes"), null,
    areShared ? machines.flatMap((machine) => members.filter(([, member]) => member.machine === machine)) : []);
  for (const role of ["distribution", "ingestion"]) {
    const part = (name) => at(role).querySelector(name);
    const own = ordered.filter(([, member]) => member.role === role);
    const view = lines.get(`role/${role}`);
    put(part(".orchestrator"), orchestrator(role, view, own.filter(([, member]) => condition(member)[0] === "serving").length));
    put(part(".history"), lastDay(role));
    if (areShared) put(part(".nodes"));
    else if (own.length > 0) nodeTable(part(".nodes"), role, own);
    else put(part(".nodes"), make("p", "empty", `The fleet has no ${role} nodes.`));
    part("details").hidden = !view || Boolean(view.off);
    if (part("details").open) decisionTable(part(".decisions"), role, of(`decision/${role}`));
  }
  const unnamed = members.filter(([, member]) => !member.role).map(([node]) => node);
  const states = ORDER.filter((state) => state !== "serving" && counts.has(state)).map((state) => `${counts.get(state)} ${STATES[state] ?? state}`);
  const agents = [...versions].map(([name, count]) => `${count} on version ${name}`);
  const said = [...states, ...(agents.length > 1 ? agents : []), ...unnamed.map((node) => `role of ${node} unknown`)];
  return { total: members.length, serving: counts.get("serving") ?? 0, draining: drains(members),
    said: said.join(", ") || "all in service", how: counts.has("dead") || counts.has("ill") ? "bad" : states.length > 0 ? "warn" : "good" };
}

// ---- Long tables, of which some rows are drawn

const shown = { streams: ROWS, workers: ROWS };

/** `rows`: rank, what it is found by, and how to make the row. The lower the rank, the more it needs somebody. */
function longTable(name, what, columns, rows) {
  const section = at(name);
  const { count, ailing, few, why } = lines.get(name);
  const sought = section.querySelector("input").value.trim().toLowerCase();
  const found = rows.filter(([, text]) => text.toLowerCase().includes(sought)).sort(([one], [other]) => one - other);
  const drawn = found.slice(0, shown[name]).map(([, , row]) => row());
  const isPart = !all && count > few;
  const told = sought ? `${found.length} of ${several(count, what)} found`
    : `${count.toLocaleString("en")} in total${ailing > 0 ? `, ${attention(ailing)}` : ""}`;
  put(section.querySelector(".shown"), why || `${told}${drawn.length < count ? `, ${drawn.length} shown` : ""}`);
  if (drawn.length > 0) table(section.querySelector(".table"), name === "streams" ? "Cameras" : "AI workers", columns, drawn);
  else put(section.querySelector(".table"), name === "streams" && count === 0 && make("p", "empty", "Publish a stream to an ingestion node, or run ",
    make("code", null, "mtxfleet camera add NAME URL"), "."));
  section.querySelector(".more").hidden = !isPart && drawn.length === found.length;
}

/** The balancer shows each stream at its name. */
function picture(name) {
  const { watch } = lines.get("fleet");
  const address = `${watch}${name.split("/").map(encodeURIComponent).join("/")}/`;
  return watch ? make("a", { class: "name", href: address, target: "_blank", rel: "noreferrer" }, name) : make("span", "name", name);
}

function streams() {
  if (!lines.has("streams")) return;
  longTable("streams", "camera", ["Camera", "State", "Received by", "Uptime", "#Bitrate", "#Viewers", "#Workers", "Served by", "Load balancers"],
    of("stream").map(([name, stream]) => {
      const { owner, since, flowing, ready, why, bitrate, workers, readers, at: places, more, through = "" } = stream;
      const [state, how] = flowing ? ["streaming", "good"] : !owner ? ["offline", "bad"] : ready ? ["stalled", "bad"] : ["no data", "bad"];
      const age = () => (since > 0 ? span(now - since) : "–");
      const cells = () => [picture(name), [badge(how, state), why && ` ${silence(why)}`],
        owner ? [owner, stream.pushed && " (camera publishes)"] : "–", age(), ready ? bits(bitrate) : "–", String(readers), String(workers), some(places, more) || "–",
        through || "–"];
      return [flowing ? 1 : 0, `${name} ${owner} ${places.join(" ")} ${through} ${state}`, () => ({ key: name, madeOf: [stream, age(), lines.get("fleet").watch], cells })];
    }));
}

function balancers() {
  const rows = of("balancer").map(([key, served]) => ({ key, madeOf: [served], cells: () => [make("span", "name", key), ...served.map(String)] }));
  at("balancers").hidden = rows.length === 0;
  table(at("balancers").querySelector(".table"), "Load balancers", ["Load balancer", "#Cameras", "#Viewers"], rows);
}

function workers() {
  const counts = lines.get("workers");
  at("workers").hidden = !counts?.count && !counts?.why;
  if (!counts) return;
  const columns = ["Worker", "State", "#Connections", "#Handovers", "#Unverified handovers", "#Last pause", "#Packets lost", "#Frames missed",
    "#Frames replayed", "#Backlog"];
  longTable("workers", "worker", columns, of("worker").map(([key, worker]) => {
    const [state, how] = worker.silent ? [`no report for ${span(worker.silent)}`, "warn"] : worker.legs === 0 ? ["disconnected", "bad"]
      : worker.loses ? ["lost frames", "bad"] : worker.behind_ms ? ["catching up", "warn"] : ["healthy", "good"];
    const { legs, handovers, unproven, pause_ms, lost, missed, replayed, behind_ms } = worker;
    const [name, ...stream] = key.split("/");
    const cells = () => [[make("span", "name", name), " on ", make("span", "name", stream.join("/"))], badge(how, state), String(legs),
      String(handovers), String(unproven), seconds(pause_ms), String(lost), String(missed), String(replayed), seconds(behind_ms)];
    return [["bad", "warn", "good"].indexOf(how), `${key} ${state}`, () => ({ key, madeOf: [worker, state], cells })];
  }));
}

// ---- The whole

function draw() {
  const { cluster, seen_by: seenBy } = lines.get("fleet");
  judge();
  const { total, serving, said, how } = nodes();
  balancers();
  streams();
  workers();
  put(at("cluster"), cluster === "fleet" ? "" : cluster);
  const title = `${lines.get("health").well ? "" : "! "}${cluster}: ${serving} of ${several(total, "node")} in service`;
  if (document.title !== title) document.title = title;
  const addresses = of("address").map(([address, holders]) => (
    holders.length ? `${address} is on ${holders.join(" and ")}. ` : `No balancer reports that it has ${address}. `));
  put(at("source"), `${addresses.join("")}Reported by ${seenBy} at ${new Date(now).toLocaleTimeString([], { hour12: false })}`);
  const part = (id, title, figure, how, text) => make("li", { key: title }, make("a", { href: `#${at(id).hidden ? "distribution" : id}` },
    make("span", "faint", title), make("b", null, figure.toLocaleString("en")), make("span", how, text)));
  const [cameras, totals, reporting] = ["streams", "totals", "workers"].map((name) => lines.get(name));
  const reading = Math.max(totals.workers, reporting?.count ?? 0);
  const viaBalancers = of("balancer").reduce((sum, [, [, viewers]]) => sum + viewers, 0);
  put(at("parts"),
    part("streams", "Cameras", cameras.count, ...(cameras.ailing > 0 ? ["bad", `${cameras.ailing} not streaming`]
      : cameras.count > 0 ? ["good", "all streaming"] : ["faint", "none added yet"])),
    part("distribution", "Viewers", totals.viewers, "faint",
      viaBalancers > 0 ? `${viaBalancers} via balancers` : totals.viewers > 0 ? "connected now" : "none connected"),
    part("workers", "AI workers", reading, ...(reporting?.ailing > 0 ? ["warn", attention(reporting.ailing)]
      : reporting?.count > 0 ? ["good", "all healthy"] : ["faint", reading > 0 ? "connected now" : "none connected"])),
    part(at("machines").hidden ? "ingestion" : "machines", "Nodes", total, how, said));
}

/** Takes an answer in. False where this page is of another version than its agent. */
function take(answer) {
  const told = Object.entries(answer.lines);
  if (answer.whole || answer.gone.length > 0 || told.some(([key]) => !lines.has(key))) orders.clear();
  if (answer.whole) lines.clear();
  for (const [key, line] of told) lines.set(key, line);
  for (const key of answer.gone) lines.delete(key);
  ({ since, at: now } = answer);
  version ??= lines.get("fleet").agent;
  return version === lines.get("fleet").agent;
}

let asking = null;
let heard = null;
let timer = null;

async function turn() {
  clearTimeout(timer);
  asking?.abort();
  const own = asking = new AbortController();
  const late = setTimeout(() => own.abort(), ANSWER_WITHIN_MS);
  try {
    const answer = await fetch(`page.json?since=${since}${all ? "&all=1" : ""}`, { signal: own.signal });
    if (!answer.ok) throw new Error(`HTTP ${answer.status}`);
    if (!take(await answer.json())) return location.reload();
    draw();
    heard = Date.now();
    at("lost").hidden = true;
  } catch (error) {
    // Another turn has begun.
    if (own !== asking) return;
    const age = heard === null ? "No data has been received yet" : `The data below is ${span(Date.now() - heard)} old`;
    put(at("lost"), `This agent is not responding (${error.message}). ${age}. You can open the same page on any other node.`);
    at("lost").hidden = false;
  } finally {
    clearTimeout(late);
  }
  if (own === asking) timer = setTimeout(() => document.hidden || turn(), PAUSE_MS);
}

/** What nothing ails is asked for when somebody wants to see it. */
function wantAll() {
  if (!all && ["streams", "workers"].some((name) => lines.get(name)?.count > lines.get(name)?.few)) {
    [all, since] = [true, ""];
    turn();
  }
}

for (const [name, redraw] of [["streams", streams], ["workers", workers]]) {
  at(name).querySelector("input").addEventListener("input", () => {
    shown[name] = ROWS;
    wantAll();
    redraw();
  });
  at(name).querySelector(".more").addEventListener("click", () => {
    shown[name] += ROWS;
    wantAll();
    redraw();
  });
}
for (const details of document.querySelectorAll("details")) {
  details.open = matchMedia("(min-width: 901px)").matches;
  details.addEventListener("toggle", () => lines.has("fleet") && nodes());
}
document.addEventListener("visibilitychange", () => document.hidden || turn());

/** Where the page comes without TLS a browser gives no clipboard: what is selected can be copied there, too. */
at("problems").addEventListener("click", ({ target }) => {
  if (!target.matches(".copy")) return;
  const code = target.parentNode.querySelector("code");
  getSelection().selectAllChildren(code);
  if (document.execCommand("copy")) copied = { command: code.textContent, until: Date.now() + 3000 };
  judge();
});

turn();
