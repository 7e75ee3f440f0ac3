// Shows what the model wrote: training responses, held-out answers and episodes.
let answersOf = null;
async function showAnswers(s) {
  const newest = JSON.stringify([s.eval_curve.at(-1), s.metrics["eval/step"]]);
  if (newest === answersOf) return;
  const found = await ask("api/evaluation");
  set($("answers-at"), known(found.step) ? `step ${found.step}, policy version ${found.policy_version}: ${found.answers.length} of ${found.samples ?? found.prompts}; all are in eval.json` : "");
  rows($("answers"), found.answers, [
    ["prompt", "long", (a) => a.set ? `[${a.set}] ${a.prompt}` : a.prompt],
    ["response", "long", (a) => a.response],
    ["reference", "long", (a) => a.answer],
    ["reward", "short num", (a) => known(a.reward) ? short(a.reward) : "unscored"],
  ], "No evaluation yet.");
  $("sets-card").hidden = !known(found.step);
  set($("sets-at"), `step ${found.step}`);
  rows($("sets"), Object.entries(found.sets || { "held-out": found }).map(([name, f]) => ({ ...f, name })), [
    ["", "name", (f) => f.name],
    ["prompts", "short num", (f) => f.prompts],
    ["k", "short num", (f) => f.samples_per_prompt || 1],
    ["reward", "short num", (f) => short(f["reward/mean"])],
    ["accuracy", "short num", (f) => percent(f.accuracy)],
    ["pass@k", "short num", (f) => percent(f["pass@" + f.samples_per_prompt])],
    ["truncated", "short num", (f) => percent(f.truncated)],
    ["failed", "short num", (f) => f.failed_samples ?? f.failed],
  ], "");
  answersOf = newest;
}
let transcriptsOf = null;
async function showTranscripts(s) {
  $("episodes-card").hidden = !s.episodes;
  if (!s.episodes || s.episodes.finished === transcriptsOf || $("transcripts").querySelector("[open]")) return;
  const found = await ask("api/transcripts");
  set($("episodes-at"), found.summary.join("; "));
  $("transcripts").replaceChildren(...found.transcripts.map(transcript));
  transcriptsOf = s.episodes.finished;
}
function transcript(t) {
  const box = make("details"), head = make("summary", "num"), list = make("dl", "facts");
  const about = [`group ${t.group}, sample ${t.sample}`, known(t.reward) ? `reward ${short(t.reward)}` : "unjudged", `turns ${t.turns}`, `calls ${t.calls}`];
  if (t.recoveries) about.push(`recoveries ${t.recoveries}`);
  if (known(t.min_version)) about.push(`version ${span([t.min_version, t.max_version])}`);
  head.append(make("span", "tag " + (t.error ? "bad" : t.outcome === "done" ? "good" : "busy"), t.outcome), " " + [...about, t.origin].join(" · "));
  const add = (label, text, className) => list.append(make("dt", "", label), make("dd", className, text));
  for (const [n, row] of (t.rows.length ? t.rows : [t]).entries()) {
    if (t.rows.length) add("row", `${n + 1} of ${t.row_count}`, "");
    for (const m of row.prompt) add(m.role, m.text, "soft");
    for (const m of row.messages) add(m.role, m.text, m.error ? "error" : m.role === "assistant" ? "reply" : "");
  }
  for (const key of ["error", "dropped"]) if (t[key]) add(key, t[key], "error");
  box.append(head, list);
  return box;
}
