// Polls the state of the run, and shows it.
let last = null, after = 0, events = [], misses = 0, answered = null, asking = false;

function show(s) {
  const m = s.metrics || {}, measured = s.measured, ettr = measured.ettr;
  const unit = s.groups.total ? "step" : "rollout", done = stepsDone(s);
  document.title = `${unit} ${done}/${s.total_steps} · ${s.run}`;
  set($("run"), s.run);
  const health = s.health.state;
  tag($("health"), health, health === "ended" ? (DONE.includes(s.outcome) ? "good" : "bad") : health === "starting" ? "busy" : tone(health));
  set($("phase"), s.phase);
  set($("elapsed"), duration(s.elapsed_s) + (s.time_left_s ? `, about ${duration(s.time_left_s)} left` : ""));
  $("bar").firstElementChild.style.width = 100 * Math.min(1, done / Math.max(1, s.total_steps)) + "%";
  notice((s.health.ok && !BAD.includes(health)) || health === "ended" ? "" : s.health.reason);
  const held = heldVersions(s.versions);
  const restarts = Object.entries(s.restarts);
  const kept = ettr?.throughput_kept, delay = s.time_lost;
  const unknown = !s.groups.total ? "this job does not train" : ettr ? "after the first undisturbed step" : "after the first commit";
  tiles([
    ["Throughput kept", percent(kept), known(kept) ? "of the fault-free rate" + (s.starts > 1 ? ", after the last start-up" : ", after start-up") : unknown],
    ["Time lost to faults", duration(delay?.in_jobs_s), delay ? `${percent(delay.in_jobs_share)} of the run` + (s.starts > 1 ? `, over ${s.starts} starts; idle for ${duration(s.between_jobs_s)} between jobs` : "") : unknown],
    ["Faults, whole run", s.faults, restarts.length ? "restarts: " + restarts.map(([k, n]) => `${k} ${n}`).join(", ") : "no restarts"],
    [unit === "step" ? "Step" : "Rollouts", `${done} / ${s.total_steps}`, known(m["time/step_s"]) ? `last step ${duration(m["time/step_s"])}` : ""],
    ["Reward", short(m["reward/mean"]), [known(m["policy_age/mean"]) && `policy age ${short(m["policy_age/mean"])}`, s.given_up && `samples given up: ${s.given_up}`].filter(Boolean).join(", ")],
    ["Loss", short(m.loss), known(m.grad_norm) ? `gradient norm ${short(m.grad_norm)}` : ""],
    ["Policy version", known(s.versions.published) ? s.versions.published : "–", known(held) ? `engines hold ${held}` : ""],
    ["Trainer groups", s.groups.total ? `${s.groups.up} / ${s.groups.total}` : "none", known(m.participants) ? `${m.participants} in the last step` : ""],
    ["Engines", s.engines_up.total ? `${s.engines_up.up} / ${s.engines_up.total}` : "none", "serving"],
    ["Buffered batches", s.buffered_batches, dropped(s.dropped)],
  ]);
  curves(s);
  timeline(measured.outages, s.elapsed_s);
  lost(ettr && ettr.paper); // by the strict definition, filtered prompts are lost too
  set($("ettr-note"), ettr ? ettrNote(ettr) : "");
  set($("recoveries-at"), measured.outages.length ? `${ettr ? ettr.outages : measured.outages.length} since the job last started` : "");
  set($("lost-at"), ettr ? `of ${duration(ettr.slot_s)}` : "");
  rows($("roles"), s.roles, [
    ["", "name", placed],
    ["", "short", (r) => ({ tag: r.state, kind: tone(r.state) })],
    ["", "", (r) => known(r.phase) ? r.phase.replaceAll("_", " ") + (known(r.step) ? ` (step ${r.step})` : "") : ""],
    ["since", "short num", (r) => duration(r.age_s)],
    ["pid", "short num", (r) => r.pid],
    ["restarts", "short num", (r) => r.restarts || ""],
    ["", "long", (r) => r.reason],
  ], "No role has started.");
  quorum(s.quorum, s);
  nodes(s);
  const states = {};
  for (const e of s.engines) states[e.state] = (states[e.state] || 0) + 1;
  set($("engines-at"), Object.entries(states).map(([k, n]) => `${n} ${k}`).join(", "));
  rows($("engines"), s.engines, [
    ["", "name", placed],
    ["", "short", (e) => ({ tag: e.state, kind: tone(e.state) })],
    ["version", "short num", (e) => e.version],
    ["since", "short num", (e) => duration(e.age_s)],
    ["pid", "short num", (e) => e.pid],
    ["restarts", "short num", (e) => e.restarts || ""],
    ["", "long", (e) => e.reason],
  ], s.engines_up.total ? "No engine has started." : "This job has no engines.");
  rows($("faults"), s.fault_records.slice().reverse(), [
    ["", "short num", (f) => clock(f.wall_s)],
    ["step", "short num", (f) => f.step],
    ["", "", (f) => placed({ name: f.parts.join(f.verdict === "undecided" ? " or " : ", "), nodes: f.nodes })],
    ["", "short", (f) => f.recovered ? { tag: "recovered", kind: "good" } : { tag: "not recovered", kind: "bad" }],
    ["", "long", (f) => f.cause + (f.lost_s >= 1 ? `; cost ${duration(f.lost_s)}` : "")],
  ], "None.");
  outages(measured.outages, s);
  set($("folder"), s.folder);
}
function placed(p) {
  return p.nodes ? `${p.name} on ${p.nodes.join(", ")}` : p.name;
}
function nodes(s) {
  $("nodes-card").hidden = !s.nodes;
  set($("nodes-at"), s.node_losses ? `${s.node_losses} lost in the whole run` : "");
  rows($("nodes"), s.nodes || [], [
    ["", "name", (n) => n.name],
    ["", "short", (n) => ({ tag: n.state, kind: n.state === "lost" ? "bad" : tone(n.state) })],
    ["", "long", (n) => n.roles.join(", ")],
  ], "");
}
function heldVersions(v) {
  return v.oldest_held === v.newest_held ? v.newest_held : `${v.oldest_held} to ${v.newest_held}`;
}
// Start-up and ordinary waiting lower both ratios, so each comes with its fault-free value.
function ettrNote(ettr) {
  const parts = ["strict", "paper"].map((k) => `${k} ${percent(ettr[k].ratio)}` + (known(ettr[k].fault_free) ? ` (${percent(ettr[k].fault_free)} without faults)` : ""));
  if (known(ettr.step_s)) parts.push(`undisturbed step ${ettr.step_s.toFixed(2)} s`);
  if (ettr.tool_slot_s) parts.push(`${duration(ettr.tool_slot_s)} in tools count as work`);
  return parts.join(", ");
}
function dropped(reasons) {
  const found = Object.entries(reasons), sum = found.reduce((n, r) => n + r[1], 0);
  return sum ? `${sum} dropped: ${found.map(([k, n]) => `${k.split(" N times")[0]} ${n}`).join(", ")}` : "no prompt group dropped";
}
function curves(s) {
  const step = (v) => "step " + Math.round(v), samples = s.measured.curve;
  if (!$("reward").dataset.hover) {
    set($("reward-at"), "mean of each step");
    const sets = Object.entries(s.eval_set_curves), colours = ["second", "good", "reconnect", "bad", "wait", "busy"];
    const held = (sets.length ? sets : [["held-out", s.eval_curve]]).map(([name, points], i) => ({ name, points, colour: colours[i % colours.length], dash: true }));
    plot("reward", [{ points: s.curves.reward, colour: "accent" }, ...held], null, step, short, stepChoice());
    legend("reward-legend", [["training", "accent"], ...held.filter((h) => h.points.length).map((h) => [h.name, h.colour])]);
  }
  if (!$("step").dataset.hover) {
    set($("step-at"), "seconds");
    plot("step", [{ points: s.curves.step_s, colour: "accent" }], clippedRange(s.curves.step_s), step, short);
  }
  legend("ettr-legend", [["strict", "accent"], ["paper", "second"], [`dashed: last ${duration(s.ettr_window_s)}`, null]]);
  if (!$("ettr").dataset.hover) {
    set($("ettr-at"), "since the job last started");
    const of = (i) => samples.map((p) => [p[0], p[i]]);
    plot("ettr", [
      { points: of(1), colour: "accent" }, { points: of(2), colour: "second" },
      { points: of(3), colour: "accent", dash: true }, { points: of(4), colour: "second", dash: true },
    ], [0, 1], duration, (v) => (100 * v).toFixed(0) + " %");
  }
  legend("phases-legend", PHASES.map((c) => [c, c]));
  vitals(s, step);
  functionCurves(s, step);
}
function vitals(s, step) {
  const one = (name) => [{ points: s.curves[name], colour: "accent", label: "" }];
  const engines = Object.entries(s.engine_gap_curves).map(([label, points]) => ({ label, points, colour: "wait", peak: Math.max(...points.map((p) => p[1])) }));
  // Of many engines, those with the highest peaks get a colour, and are drawn last.
  if (engines.length > COLOURS.length) engines.sort((a, b) => b.peak - a.peak);
  const named = engines.slice(0, COLOURS.length), others = engines.length - named.length;
  named.forEach((e, i) => { e.colour = COLOURS[i]; });
  if (!$("gap").dataset.hover) legend("gap-legend", [...named.map((e) => [e.label, e.colour]), ...(others ? [[`${others} more`, "wait"]] : [])]);
  plotSpikes("gap", engines.length ? engines.reverse() : one("logprob_gap"), step, `${engines.length ? "each engine" : "all engines"} against the trainer`);
  plotSpikes("norm", one("grad_norm"), step, "before clipping");
  plotSpikes("length", one("response_tokens"), step, "mean tokens");
  const share = (name, about) => {
    if ($(name).dataset.hover) return;
    set($(name + "-at"), about);
    plot(name, one(name), [0, Math.max(0.1, ...s.curves[name].map((p) => p[1]))], step, (v) => +(100 * v).toFixed(1) + " %");
  };
  const shows = (name) => !($(name + "-card").hidden = !s.curves[name].length);
  share("truncated", "cut at the length limit");
  if (shows("entropy")) plotSpikes("entropy", one("entropy"), step, "nats per token");
  if (shows("turns")) plotSpikes("turns", one("turns"), step, "mean replies of an episode");
  if (shows("tool_errors")) share("tool_errors", "of all tool calls");
}
function quorum(q, s) {
  facts($("quorum"), q ? [
    ["id", `${q.quorum_id}, for ${duration(q.age_s)}`],
    ["step", known(q.step) ? q.step : "–"],
    ["participants", q.participants],
    ["changes", s.quorum_changes],
    ["heals", s.heals],
    ["refused commits", s.refused_commits],
  ] : [["none", "no trainer has joined yet"]]);
  const box = $("members"), names = q ? q.trainers.slice(0, 64) : [];
  while (box.children.length > names.length) box.lastElementChild.remove();
  names.forEach((name, i) => {
    if (!box.children[i]) box.append(make("span", "tag"));
    tag(box.children[i], name, "good");
  });
  const v = s.versions;
  $("versions-title").style.margin = "16px 0 10px";
  facts($("versions"), [
    ["published", known(v.published) ? `${v.published}, from step ${v.step}` : "–"],
    ["held by engines", known(v.newest_held) ? heldVersions(v) : "–"],
    ["checkpoint", known(v.checkpoint_step) ? `step ${v.checkpoint_step}` : "none yet"],
    ...(s.mirror ? [["mirror", s.mirror.text]] : []),
  ]);
}
function outages(found, s) {
  set($("outages-at"), found.length ? "newest first" : "");
  const began = (o) => known(s.started_wall_s) ? clock(s.started_wall_s + o.at_s) : duration(o.at_s);
  const phase = (name) => [name, "short num", (o) => o.phase_s[name] >= 0.005 ? duration(o.phase_s[name]) : ""];
  rows($("outages"), found.slice().reverse(), [
    ["", "short num", began],
    ["", "name", placed],
    ["", "long", (o) => o.cause],
    ["duration", "short num", (o) => duration(o.end_s - o.at_s) + (known(o.done_s) ? "" : o.overtaken ? ", then failed again" : ", not recovered")],
    ...PHASES.map(phase),
  ], "None since the job last started.");
}
function detail(e) {
  if (e.spans) return Object.entries(e.spans).map(([kind, s]) => `${ROUTINE[kind]} ${span(s)}`).join(", ");
  const parts = e.failing && e.failing.length ? [`without ${e.failing.join(", ")}`] : [];
  if (e.old || e.new) parts.push(`${e.old || ""} → ${e.new || ""}`);
  if (known(e.version)) parts.push(`version ${e.version}`);
  if (e.cause) parts.push(e.cause);
  return parts.join(": ");
}
const KINDS = { exit: "bad", fault: "bad", refuse: "bad", warn: "busy", anomaly: "busy", restart: "busy", escalate: "busy", chaos: "busy", drop: "busy", unscored: "busy", supersede: "busy", steps: "good", heal: "good", promote: "good", ready: "good" };
// Consecutive steps without an incident share one row.
const ROUTINE = { commit: "committed", publish: "published", checkpoint: "saved", dump: "dumped" };
function take(e) {
  if (!ROUTINE[e.kind]) { events.unshift(e); return; }
  let row = events[0];
  if (!row || !row.spans) { row = { kind: "steps", spans: {} }; events.unshift(row); }
  const span = row.spans[e.kind] || (row.spans[e.kind] = [e.step, e.step]);
  span[1] = e.step;
  row.wall_s = e.wall_s;
}
const span = ([from, to]) => from === to ? from : `${from}–${to}`;
function showEvents() {
  rows($("events"), events, [
    ["", "short num", (e) => clock(e.wall_s)],
    ["", "short", (e) => ({ tag: e.kind + (e.phase ? " " + e.phase.replaceAll("_", " ") : ""), kind: e.kind === "exit" && e.phase !== "fault" ? "" : KINDS[e.kind] || "" })],
    ["", "name", placed],
    ["step", "short num", (e) => e.spans ? span(e.spans.commit || Object.values(e.spans)[0]) : e.step],
    ["", "long", detail],
  ], "None yet.");
}
const stepsDone = (s) => s.groups.total ? s.step : s.dumped;
function notice(text, calm = false) {
  $("notice").classList.toggle("calm", calm);
  set($("notice"), text);
  $("notice").classList.toggle("shown", text !== "");
}

// Asking -------------------------------------------------------------------------------------

addEventListener("hashchange", () => refresh());
async function ask(path) {
  if (saved) return saved[path.split("?")[0]];
  // Never stored, because a proxy may serve other pages from the same origin.
  const headers = { Authorization: "Bearer " + (location.hash.match(/^#token=(\w+)/)?.[1] ?? "") };
  const answer = await fetch(path, { headers, signal: AbortSignal.timeout(TIMEOUT_MS), cache: "no-store" });
  $("cards").hidden = answer.status === 401;
  $("lock").hidden = answer.status !== 401;
  if (!answer.ok) throw new Error(`${path}: ${answer.status}`);
  return answer.json();
}
async function refresh() {
  if (asking) return;
  asking = true;
  try {
    const [state, news] = await Promise.all([ask("api/status"), ask("api/events?after=" + after)]);
    if (news.last < after) { events = []; after = 0; } // a new supervisor numbers its events from 1
    else { news.events.forEach(take); events.length = Math.min(events.length, MOST_EVENTS); after = news.last; }
    last = state; misses = 0; answered = Date.now();
    document.body.classList.remove("gone");
    show(state); showEvents();
    set($("fresh"), saved ? "saved " + new Date(1000 * saved.wall_s).toLocaleString([], { dateStyle: "medium", timeStyle: "short" }) : "live");
    if (saved && !state.outcome) notice("This file shows the job and its processes as they were at its last event.", state.health.state === "running");
    await followResponses(state);
    await showAnswers(state);
    await showTranscripts(state);
  } catch (e) {
    misses += 1;
    if (saved) throw e;
    if (!$("lock").hidden) { tag($("health"), "locked", "busy"); notice(""); }
    else if (misses >= GONE_AFTER) gone(e);
  } finally { asking = false; }
}
function gone(e) {
  document.body.classList.add("gone");
  set($("fresh"), "");
  if (last && last.health.state !== "stalled" && stepsDone(last) >= last.total_steps) {
    tag($("health"), "done", "good");
    set($("phase"), "");
    notice("The job has finished. Run torchtitan report for its summary.", true);
    return;
  }
  tag($("health"), "gone", "bad");
  const since = answered ? ` since ${new Date(answered).toLocaleTimeString([], { hour12: false })}` : "";
  const why = e instanceof TypeError || e.name === "TimeoutError" ? "" : ` (${e.message})`;
  notice(`The supervisor has not answered${since}${why}. The job has ended or the supervisor was killed; torchtitan report says which. This page shows the last known state.`);
}
async function loop() {
  if (!document.hidden || !last) await refresh();
  if (!saved) setTimeout(loop, REFRESH_MS);
}
document.addEventListener("visibilitychange", () => { if (!document.hidden && last) refresh(); });
let resized = 0;
addEventListener("resize", () => {
  clearTimeout(resized);
  resized = setTimeout(redraw, 100);
});
function redraw() {
  if (last) { curves(last); timeline(last.measured.outages, last.elapsed_s); }
}
$("links").hidden = Boolean(saved);
loop();
