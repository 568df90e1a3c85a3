// Stops and starts the sites and nodes of a development cluster. It does not need a quorum.

import { byId, h, render } from "../dom.js";
import { fetchJson } from "../http.js";
import { groupBy, statusBadge } from "../words.js";

const NOT_FOUND = 404;

let isSupported = true;
let latestRequestId = 0;
let isShown = false;

export function showDevPanel(shouldShow) {
  isShown = shouldShow && isSupported;
  if (isShown) request("/dev/nodes");
  else render(null, byId("dev"));
}

async function request(path, method = "GET") {
  const requestId = ++latestRequestId;
  const content = await fetchJson(path, undefined, { method }).then(renderSites, (error) => {
    if (error.status === NOT_FOUND) isSupported = false;
    return h("p.quiet", null, error.message);
  });
  if (requestId !== latestRequestId || !isShown || !isSupported) return;
  render(h("section.sheet.fields", null, h("h2", null, "Development cluster: cause a failure"), content), byId("dev"));
}

function renderSites(nodes) {
  const renderButton = (label, name, isRunning) => {
    const onClick = () => request(`/dev/nodes/${isRunning ? "stop" : "start"}/${name}`, "POST");
    return h("button", { onClick }, `${isRunning ? "Stop" : "Start"} ${label}`);
  };
  const renderSite = ([site, members]) => {
    const runningCount = members.filter((node) => node.running).length;
    return h(
      "p.buttons",
      null,
      statusBadge(runningCount === members.length ? "good" : runningCount ? "watch" : "bad", `Site ${site}`),
      renderButton(`site ${site}`, site, runningCount === members.length),
      members.map((node) => renderButton(node.name, node.name, node.running)),
    );
  };
  return [
    h("div.sites", null, [...groupBy(nodes, (node) => node.site)].map(renderSite)),
    h("p.quiet", null, "Stopping kills the processes. ", h("a", { href: "/", target: "_blank" }, "Open a study in another tab"), " to watch it stay readable."),
  ];
}
