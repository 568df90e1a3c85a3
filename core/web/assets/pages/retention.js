// The trash and the legal holds.

import { can } from "../account.js";
import { renderAction } from "../dialog.js";
import { h } from "../dom.js";
import { fetchReport } from "../http.js";
import { renderPage } from "../table.js";

/** A bucket is named `@NAME`, and is not restored or opened here. */
const isStudy = (row) => /^[\d.]+$/.test(row.study ?? "");

export const TRASH_PAGE = {
  title: "Trash",
  needs: ["review"],
  load: (query) => [fetchReport(`/api/trash?${query}`)],
  render([page]) {
    const renderRestore = (row) =>
      can("curate") && isStudy(row) && renderAction("Restore", () => ({ path: `/api/studies/${row.study}/restore` }));
    const columns = ["name", "patient", "birth_date", "study_date", "description", "study", "objects", "deleted_by", "deleted_at", "purge_at"];
    return [h("h1", null, "Trash"), renderPage(page, [...columns, ["Action", renderRestore]], "The trash is empty.")];
  },
};

export const HOLDS_PAGE = {
  title: "Legal holds",
  needs: ["review"],
  load: (query) => [fetchReport(`/api/holds?${query}`)],
  render([page]) {
    const renderStudy = (row) => (isStudy(row) ? h("a", { href: `#${row.study}` }, h("code", null, row.study)) : row.study);
    const renderRelease = ({ hold: name, scope }) =>
      can("curate") && renderAction("Release", () => ({ path: "/api/holds/release", body: { name, scope } }));
    const columns = ["hold", "name", "patient", "birth_date", "study_date", "description", ["Study", renderStudy], "placed_by", "placed_at"];
    return [h("h1", null, "Legal holds"), renderPage(page, [...columns, ["Action", renderRelease]], "There are no legal holds.")];
  },
};
