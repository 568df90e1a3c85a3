// The cluster pages, which both nodes and gateways serve.

import { h } from "../dom.js";
import { fetchJson, fetchReport } from "../http.js";
import { renderTime } from "../words.js";
import { renderBucketsPage } from "./buckets.js";
import { renderOverviewPage } from "./overview.js";
import { buildApiQuery, renderPlacementPage } from "./placement.js";
import { renderTopologyPage } from "./topology.js";
import { renderWhatIfPage } from "./what-if.js";

const loadStatus = () => fetchJson("/api/status");

/** Adds the host that has reported the status to a page. */
const withSource = (renderPage) => (responses, query) => {
  const { host, time } = responses.find((response) => response?.served_by).served_by;
  const source = h("p.quiet", null, "Served by ", h("b", null, host), ", updated ", renderTime(time));
  return [renderPage(responses, query), source];
};

export const CLUSTER_PAGES = {
  "/cluster": {
    title: "Overview",
    refreshSeconds: 3,
    load: () => [loadStatus(), fetchJson("/api/capacity")],
    render: withSource(renderOverviewPage),
  },
  "/topology": {
    title: "Topology",
    refreshSeconds: 3,
    load: () => [loadStatus()],
    render: withSource(renderTopologyPage),
  },
  "/what-if": {
    title: "Failure simulation",
    refreshSeconds: 10,
    load: (query) => [loadStatus(), String(query) && fetchReport(`/api/what-if?${query}`)],
    render: withSource(renderWhatIfPage),
  },
  "/placement": {
    title: "Placement",
    load: (query) => [
      query.get("study") && fetchReport(`/api/study?${buildApiQuery(query)}`),
      query.get("study") &&
        (query.get("instance") || query.get("write_id")) &&
        fetchReport(`/api/object?${buildApiQuery(query, "series", "instance", "write_id")}`),
      loadStatus(),
    ],
    render: renderPlacementPage,
  },
  "/buckets": {
    title: "Buckets",
    load: (query) => [fetchReport(`/api/buckets?${buildApiQuery(query)}`)],
    render: renderBucketsPage,
  },
};
