// The way back: how old backups and drills are, how far time travel reaches, which offline media are due, what is cold or shared.

import { h } from "./dom.js";
import { count, groups, mark, size, span, time } from "./words.js";

const RUNS = { backup: "Backup", verify: "Verified", drill: "Drill" };
const WEIGHTS = { good: "good", overdue: "watch", failed: "bad" };
/** Tenants that are shown; the fullest come first. */
const WINDOWS_SHOWN = 6;

/** A few words for the head of the page. */
export function backedUp({ way_back: all }) {
  if (!all) return null;
  const ages = all.reports.filter((it) => it.kind === "backup" && it.last_good).map((it) => it.good_age_s);
  return ages.length ? `backed up ${span(Math.min(...ages))} ago` : "never backed up";
}

export function wayBack({ way_back: all }) {
  if (!all) return null;
  const card = (id, title, ...body) => h("section", { "aria-labelledby": id }, h("h2", { id }, title), ...body);
  return h(
    "div.columns",
    null,
    card("backups", "Backups and drills", repositories(all.reports), coldAndShared(all)),
    card("past", "Time travel and offline media", windows(all.windows), media(all.media)),
  );
}

function repositories(reports) {
  if (!reports.length) {
    return [
      h("p", null, mark("watch", "No backup was ever made")),
      h("p.quiet", null, "Other sites do not help against a ransom note. ", h("code", null, "pacsvault backup --help"), " shows how to begin."),
    ];
  }
  return [...groups(reports, (it) => it.name)].map(([name, runs]) => [
    h("h3", null, `Repository ${name}`),
    h("dl", null, Object.entries(RUNS).map(([kind, title]) => h("div", null, h("dt", null, title), h("dd", null, run(runs.find((it) => it.kind === kind)))))),
  ]);
}

function run(it) {
  if (!it) return mark("plain", "Never");
  const age = it.last_good ? `${span(it.good_age_s)} ago` : "never";
  const quiet = (...words) => h("span.quiet", null, words);
  if (it.state === "awaited") return [mark("plain", "Never"), quiet(", due ", time(it.due))];
  if (it.state === "good") return [mark("good", age), quiet(`, ${size(it.bytes)} in ${span(it.took_ms / 1000)}`, it.due && [", next by ", time(it.due)])];
  const [word, why] = it.state === "failed" ? ["Failed", [time(it.last), it.detail && `: ${it.detail}`]] : ["Overdue", ["since ", time(it.due)]];
  return [mark(WEIGHTS[it.state], word), " ", why, quiet(`; last good: ${age}`)];
}

function windows(all) {
  const one = (it) =>
    h(
      "div",
      null,
      h("dt", null, it.tenant),
      h(
        "dd",
        null,
        it.window_s ? mark(it.filling ? "watch" : "good", `${span(it.window_s)} back`) : mark("watch", "Deleting is final"),
        h("span.quiet", null, `, takes ${size(it.bytes)}`, it.bytes_max > 0 && ` of at most ${size(it.bytes_max)}`),
      ),
    );
  return [
    h("h3", null, "Window of each tenant"),
    all.length ? h("dl", null, all.slice(0, WINDOWS_SHOWN).map(one)) : h("p.quiet", null, "Nothing is stored."),
    all.length > WINDOWS_SHOWN && h("p.quiet", null, `and ${count(all.length - WINDOWS_SHOWN, "other tenant")}`),
  ];
}

function media(all) {
  const marks = [all.failed > 0 && mark("bad", `${all.failed} failed`), all.overdue > 0 && mark("watch", `${all.overdue} due`)].filter(Boolean);
  const known = h("span.quiet", null, `${all.count} in the register`, all.next_due && ["; the next is due ", time(all.next_due)]);
  return [h("h3", null, "Offline media"), all.count ? h("p.others", null, marks.length ? marks : mark("good", "None is due"), known) : h("p.quiet", null, "None was exported.")];
}

function coldAndShared({ tier, shares }) {
  const moving = [tier.cooling > 0 && `, ${tier.cooling} cooling`, tier.recalling > 0 && `, ${tier.recalling} being recalled`];
  const saved = tier.cold > 0 && ` in ${size(tier.stored_bytes)} instead of ${size(tier.hot_bytes)}`;
  return [h("h3", null, "Cold tier and shares"), h("p.quiet", null, `Cold studies: ${tier.cold}`, saved, moving, `. Shares in force: ${shares}.`)];
}
