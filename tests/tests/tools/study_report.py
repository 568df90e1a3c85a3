"""Summarizes the samples of study_bench.py, compares them with the targets, and formats the tables and the plot."""

import math
import statistics
from typing import NamedTuple

TARGET_ROUND_TRIP_MS = 20
# Most hospitals' data centers are this close.
NEAR_ROUND_TRIP_MS = 2
FAR_ROUND_TRIP_MS = 52
LIMITED_MBIT_PER_S = 100
# An operation has regressed if the geometric mean of its ratios to the baseline is lower.
BASELINE_RATIO_MIN = 0.8
OPERATIONS = {
    "wado": "WADO-RS study",
    "viewer": "Viewer, six connections",
    "first": "Metadata and first frame",
    "move": "C-MOVE",
    "get": "C-GET",
    "store": "C-STORE, one association",
    "parallel": "C-STORE, eight associations",
    "small": "C-STORE of 8 by 8 pixels, eight associations",
    "radiograph": "C-STORE, one radiograph",
    "example": "C-STORE through the Rust example",
    "s3": "S3 PutObject",
    "open": f"WADO-RS study at {LIMITED_MBIT_PER_S} Mbit/s",
    "ingest": f"C-STORE, eight associations at {LIMITED_MBIT_PER_S} Mbit/s",
    "adapt": "C-STORE after a latency change",
    "traffic": "From arrival until packed",
    "packed": "Metadata and rebuild of packed studies",
    "disk": "Disk usage at the acknowledgement",
    "packing": "Packing while small instances arrive",
    "link": "One large store over slow links",
    "loss": "C-STORE with packet loss in site c",
    "leader-loss": "C-STORE with packet loss and the leader in site c",
}
SITES = {
    "orthanc": "Orthanc",
    "replicated": "Replicated Orthanc",
    "leader": "Leader's site",
    "other": "Another site",
    "cached": "Site cache",
    "filling": "Empty site cache",
}
# Each ratio divides by the result of the case with these changes.
RATIOS = {
    "baseline_ratio": {"build": "baseline"},
    "orthanc_ratio": {"site": "orthanc", "variant": "", "build": ""},
    "replicated_ratio": {"site": "replicated", "variant": "", "build": ""},
}
COLUMNS = {
    "images_per_s": "Images/s",
    "baseline_ratio": "Relative to the baseline",
    "orthanc_ratio": "Relative to Orthanc",
    "replicated_ratio": "Relative to replicated Orthanc",
    "cpu_ms": "CPU ms per image",
    "first_image_ms": "First image, ms",
    "round_trips": "Round trips",
    "inter_site_ratio": "Inter-site bytes per byte",
}
MEANS = ["images_per_s", *RATIOS, "cpu_ms"]
MEASURES = COLUMNS | {
    "disk_ratio": "Disk bytes per byte",
    "raft_entries": "Raft entries per image",
    "leader_ratio": "Relative to the leader's site",
    "gateway_ratio": "Relative to our gateway",
    "link_share": "Share of the bandwidth",
    "latency_ratio": "Latency relative to normal",
    "adaptation_s": "Seconds to adapt",
}
# The operation, the measure, the comparison, the required value and the goal.
NEAR_TARGETS = [
    ("first", "round_trips", "≤", 4, 2),
    ("store", "orthanc_ratio", "≥", None, 1),
    ("parallel", "orthanc_ratio", "≥", None, 1),
]
TARGETS = [
    ("traffic", "raft_entries", "≤", 0.2, 0.05),
    ("traffic", "inter_site_ratio", "≤", 0.4, 0.3),
    ("traffic", "disk_ratio", "≤", 0.5, None),
    ("disk", "disk_ratio", "≤", 0.7, 0.5),
    ("store", "leader_ratio", "≥", 0.9, None),
    ("store", "images_per_s", "≥", None, 42),
    ("example", "gateway_ratio", "≥", 0.8, None),
    ("packing", "images_per_s", "≥", 20, 50),
    ("link", "link_share", "≥", 0.7, 0.9),
    ("loss", "latency_ratio", "≤", 2, 1.2),
    ("leader-loss", "latency_ratio", "≤", 2, 1.2),
    ("wado", "first_image_ms", "≤", 130, 60),
    ("wado", "inter_site_ratio", "≤", 0.55, 0.5),
    ("adapt", "adaptation_s", "≤", 30, None),
]
COLORS = {"orthanc": "#666666", "replicated": "#cc79a7", "leader": "#d55e00", "other": "#0072b2", "cached": "#009e73"}
PANEL_WIDTH = 320
PANEL_HEIGHT = 270
AXIS_WIDTH = 240
AXIS_HEIGHT = 180


class Case(NamedTuple):
    round_trip_ms: int
    operation: str
    site: str
    # "unpacked" or "packed" for a retrieval. A trial names its own variants.
    variant: str = ""
    # "baseline" for the other binaries.
    build: str = ""


def describe(site, *details):
    return ", ".join(filter(None, [SITES.get(site), *details]))


class Results:
    def __init__(self):
        self.samples = {}

    def add(self, case, sample):
        self.samples.setdefault(case, []).append(sample)

    def median(self, case, name):
        return statistics.median(sample[name] for sample in self.samples[case])

    def ratio(self, case, **changes):
        """Divides the speed of `case` by that of a related case. Returns None if the latter was not measured."""
        other = case._replace(**changes)
        if other not in self.samples:
            return None
        if case.operation == "traffic":
            return self.median(other, "cpu_ms") / self.median(case, "cpu_ms")
        return self.median(case, "images_per_s") / self.median(other, "images_per_s") if "images_per_s" in self.samples[case][0] else None

    def cases(self):
        return sorted(self.samples, key=lambda case: (list(OPERATIONS).index(case.operation), case))

    def rows(self):
        rows = []
        for case in self.cases():
            samples = self.samples[case]
            medians = {name: self.median(case, name) for name in samples[0]}
            medians |= {name: self.ratio(case, **changes) for name, changes in RATIOS.items()}
            medians["leader_ratio"] = self.ratio(case, site="leader")
            if (case.operation, case.round_trip_ms) == ("first", NEAR_ROUND_TRIP_MS):
                # Noise only adds time.
                cases = [case, case._replace(round_trip_ms=FAR_ROUND_TRIP_MS)]
                near_ms, far_ms = (min(sample["first_image_ms"] for sample in self.samples[case]) for case in cases)
                medians["round_trips"] = round((far_ms - near_ms) / (FAR_ROUND_TRIP_MS - NEAR_ROUND_TRIP_MS), 1)
            rows.append({**case._asdict(), **medians, "samples": samples})
        return rows

    def means(self):
        """Returns the geometric means of each operation over its variants and latencies, outside the leader's site."""
        groups = {}
        for row in self.rows():
            if row["site"] not in ("leader", "cached", "filling"):
                system = row["build"] or (row["site"] if row["site"] in ("orthanc", "replicated") else "")
                groups.setdefault((row["operation"], system), []).append(row)
        return [
            {"operation": operation, "system": system}
            | {name: statistics.geometric_mean(row[name] for row in rows) for name in MEANS if all(row.get(name) for row in rows)}
            for (operation, system), rows in groups.items()
        ]

    def regressions(self):
        means = self.means()
        return [OPERATIONS[row["operation"]] for row in means if not row["system"] and row.get("baseline_ratio", 1) < BASELINE_RATIO_MIN]

    def targets(self):
        rows = [row for row in self.rows() if has_targets(row)]
        return [
            target(row, *limits)
            for round_trip_ms, targets in [(NEAR_ROUND_TRIP_MS, NEAR_TARGETS), (TARGET_ROUND_TRIP_MS, TARGETS)]
            for operation, *limits in targets
            for row in rows
            if (row["round_trip_ms"], row["operation"]) == (round_trip_ms, operation)
        ]


def has_targets(row):
    if row["build"] or (row["operation"], row["site"]) == ("store", "leader"):
        return False
    return row["site"] in ("", "leader", "other")


def check(value, comparison, limit):
    if limit is None:
        return None
    if value is None:
        verdict = "not measured"
    else:
        is_met = value >= limit if comparison == "≥" else value <= limit
        verdict = "met" if is_met else "missed"
    return {"comparison": comparison, "limit": limit, "verdict": verdict}


def target(row, measure, comparison, required, goal):
    value = row[measure]
    case = describe(row["site"], row["variant"])
    labels = [OPERATIONS[row["operation"]], f"{row['round_trip_ms']} ms", case, MEASURES[measure]]
    return {"labels": labels, "value": value, "required": check(value, comparison, required), "goal": check(value, comparison, goal)}


def format_number(value):
    if value is None:
        return "–"
    if value >= 100:
        return f"{value:,.0f}"
    return f"{value:.1f}" if value >= 10 else f"{value:.3f}"


def format_limit(limit):
    return "{comparison} {limit}: {verdict}".format(**limit) if limit else "–"


def format_table(rows):
    widths = [max(map(len, column)) for column in zip(*rows)]
    rows = [rows[0], ["-" * width for width in widths], *rows[1:]]
    return "".join(f"| {' | '.join(map(str.ljust, row, widths))} |\n" for row in rows)


def format_tables(report):
    results = [["Operation", "Round trip", "Case", *COLUMNS.values()]]
    for row in report["results"]:
        labels = [OPERATIONS[row["operation"]], f"{row['round_trip_ms']} ms", describe(row["site"], row["variant"], row["build"])]
        if any(map(row.get, COLUMNS)):
            results.append(labels + [format_number(row.get(name)) for name in COLUMNS])
    means = [["Geometric mean", "System", *map(COLUMNS.get, MEANS)]]
    for row in report["means"]:
        labels = [OPERATIONS[row["operation"]], SITES.get(row["system"], row["system"])]
        means.append(labels + [format_number(row.get(name)) for name in MEANS])
    targets = [["Operation", "Round trip", "Case", "Measure", "Result", "Required", "Goal"]]
    for row in report["targets"]:
        limits = [format_limit(row["required"]), format_limit(row["goal"])]
        targets.append([*row["labels"], format_number(row["value"]), *limits])
    header = "Machine:  {machine}\nCommit:   {commit}\nBinaries: {binaries}\nTopology: {topology}\nSlices:   {slices}\n"
    return "\n".join([header.format(**report["options"]), format_table(results), format_table(means), format_table(targets)])


def svg_text(x, y, text, attributes='text-anchor="middle"'):
    return f'<text x="{x:.0f}" y="{y:.0f}" {attributes}>{text}</text>'


def svg_series(points, site, variant):
    color = COLORS[site]
    dashes = "5 4" if variant == "packed" else "none"
    fill = "white" if variant == "packed" else color
    path = " ".join(f"{x:.1f},{y:.1f}" for x, y in points)
    yield f'<polyline points="{path}" fill="none" stroke="{color}" stroke-width="2" stroke-dasharray="{dashes}"/>'
    for x, y in points:
        yield f'<circle cx="{x:.1f}" cy="{y:.1f}" r="3" fill="{fill}" stroke="{color}"/>'


def series_of(rows):
    return sorted({(row["site"], row["variant"]) for row in rows})


def plot_panel(title, rows):
    latencies = sorted({row["round_trip_ms"] for row in rows})
    rate_max = max(row["images_per_s"] for row in rows)
    magnitude = 10 ** math.floor(math.log10(rate_max / 5))
    step = next(factor * magnitude for factor in (1, 2, 5, 10) if factor * magnitude >= rate_max / 5)
    step_count = math.ceil(rate_max / step)

    def x(latency):
        return AXIS_WIDTH * latency / max(latencies[-1], 1)

    def y(rate):
        return AXIS_HEIGHT * (1 - rate / (step * step_count))

    yield svg_text(AXIS_WIDTH / 2, -14, title, 'text-anchor="middle" font-weight="bold"')
    yield svg_text(AXIS_WIDTH / 2, AXIS_HEIGHT + 36, "Round trip between sites, ms")
    yield svg_text(-AXIS_HEIGHT / 2, -48, "Images per second", 'text-anchor="middle" transform="rotate(-90)"')
    for index in range(step_count + 1):
        rate = index * step
        yield f'<path d="M0 {y(rate):.1f}h{AXIS_WIDTH}" stroke="#dddddd"/>'
        yield svg_text(-8, y(rate) + 4, f"{rate:,g}", 'text-anchor="end"')
    for latency in latencies:
        yield svg_text(x(latency), AXIS_HEIGHT + 18, latency)
    for series in series_of(rows):
        members = [row for row in rows if (row["site"], row["variant"]) == series]
        yield from svg_series([(x(row["round_trip_ms"]), y(row["images_per_s"])) for row in members], *series)


def plot_legend(rows):
    for index, series in enumerate(series_of(rows)):
        y = 10 + 24 * index
        yield from svg_series([(0, y), (36, y)], *series)
        yield svg_text(46, y + 4, describe(*series), 'text-anchor="start"')


def plot(rows):
    """Returns an SVG image with one panel for each operation. It shows the cases that are measured at every latency."""

    def is_plotted(row):
        is_duplicate = row["operation"] == "wado" and row["site"] in ("leader", "filling")
        return row["orthanc_ratio"] and not row["build"] and not is_duplicate

    rows = [row | {"variant": "packed" if row["variant"] == "packed" else ""} for row in rows if is_plotted(row)]
    panels = []
    for operation, title in OPERATIONS.items():
        if members := [row for row in rows if row["operation"] == operation]:
            panels.append(plot_panel(title, members))
    return svg_panels("Images per second against the latency between sites", [*panels, plot_legend(rows)])


def svg_panels(title, panels, legend_height=0):
    height = PANEL_HEIGHT + legend_height
    size = f"{3 * PANEL_WIDTH} {math.ceil(len(panels) / 3) * height}"
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {size}" font-family="sans-serif" font-size="12">',
        f"<title>{title}</title>",
        '<rect width="100%" height="100%" fill="white"/>',
    ]
    for index, panel in enumerate(panels):
        row, column = divmod(index, 3)
        lines += [f'<g transform="translate({column * PANEL_WIDTH + 66} {row * height + 38})">', *panel, "</g>"]
    return "\n".join([*lines, "</svg>\n"])
