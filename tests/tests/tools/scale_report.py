"""Stores the results of scale_bench.py, compares them with the targets, and formats the tables and the plot."""

import json
import math
import statistics
import threading

from scale_archive import MIXED_STUDIES, archive_instances
from scale_clients import INDEXED_SEARCHES, RETRIEVALS, SEARCHES, STORES, UPDATES
from study_report import AXIS_HEIGHT, AXIS_WIDTH, check, format_limit, format_number, format_table, svg_panels, svg_text

DISTURBANCES = ["Erasure", "Rule change", "Node replacement"]
BACKUP_TASKS = ["Backup after the fill", "Incremental backup", "Recovery"]
# Memory counts as level if it grows by at most this factor between the two largest sizes.
LEVEL_RATIO = 1.25
COLUMNS = {
    "cpu_ms": "CPU ms",
    "client_cpu_ms": "Command's CPU ms",
    "latency_ms": "Latency ms",
    "read_kb": "Read kB",
    "written_kb": "Written kB",
    "node_mib": "Node MiB",
    "gateway_mib": "Gateway MiB",
    "client_mib": "Command's MiB",
}
COLORS = ["#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#666666"]
LEGEND_LINE_HEIGHT = 15


class Results:
    """`state` is the content of the JSON file. A result that does not depend on the archive has the size 0."""

    def __init__(self, path):
        self.path = path
        self.lock = threading.Lock()
        self.state = {"studies": 0, "reserved": 0, "node_peak_mib": 0, "finished": {}, "warnings": [], "results": {}}
        if path.exists():
            self.state = json.loads(path.read_text())

    def json(self):
        return json.dumps(self.state | {"targets": list(self.targets())}, indent=1)

    def save(self):
        with self.lock:
            self.path.with_suffix(".new").write_text(self.json())
            self.path.with_suffix(".new").rename(self.path)

    def add(self, name, size, sample):
        with self.lock:
            self.state["results"].setdefault(name, {})[str(size)] = dict(sample)

    def series(self, name):
        return dict(sorted((int(size), sample) for size, sample in self.state["results"].get(name, {}).items()))

    def values(self, name, measure):
        return {size: sample[measure] for size, sample in self.series(name).items() if measure in sample}

    def latest(self, name, measure):
        return self.values(name, measure).get(self.state["studies"])

    def growth(self, name, measure, pick=min):
        """Divides the value at the current size by that at one of the smaller sizes."""
        smaller = {size: value for size, value in self.values(name, measure).items() if size < self.state["studies"]}
        return divide(self.latest(name, measure), smaller.get(pick(smaller, default=None)))

    def fill_rates(self):
        """Returns the instances per second of each batch, by the size at its end."""
        return {
            end: row["studies_per_s"] * (archive_instances(end) - archive_instances(end - row["studies"])) / row["studies"]
            for end, row in self.series("Fill").items()
        }

    def fill_slowdown(self):
        """Divides the rate of the last fifth of the CT batches by that of the first."""
        rates = [rate for end, rate in self.fill_rates().items() if end > MIXED_STUDIES]
        count = len(rates) // 5
        return statistics.harmonic_mean(rates[-count:]) / statistics.harmonic_mean(rates[:count]) if count else None

    def targets(self):
        yield target("Instances", self.latest("Space", "instances"), "≥", 5_000_000)
        yield target("Share of the studies that are in packs", self.latest("Space", "packed_share"), "≥", 0.5)
        for name in STORES | RETRIEVALS | INDEXED_SEARCHES | UPDATES:
            yield target(f"{name}: CPU time relative to the smallest size", self.growth(name, "cpu_ms"), "≤", 2, 1.2)
        for name in ("Incremental backup", "health", "Idle minute"):
            # In a sum, the fixed cost of the command could hide growth in the cluster.
            ratio = max(filter(None, [self.growth(name, "cpu_ms"), self.growth(name, "client_cpu_ms")]), default=None)
            yield target(f"{name}: CPU time relative to the smallest size", ratio, "≤", 3, 1.5)
        yield target("Ingest rate in the last fifth of the CTs, relative to the first", self.fill_slowdown(), "≥", 0.6, 0.9)
        yield target("Node: peak MiB", self.state["node_peak_mib"] or None, "≤", 2048, 1024)
        for name in BACKUP_TASKS:
            yield target(f"{name}: peak MiB", max(self.values(name, "client_mib").values(), default=None), "≤", 1024, 512)
            yield target(f"{name}: memory relative to the previous size", self.growth(name, "client_mib", max), "≤", LEVEL_RATIO)
        for name in ("CT backup", "CT recovery"):
            yield target(f"{name}: peak MiB", self.values(name, "client_mib").get(0), "≤", 1024, 512)
        for name in DISTURBANCES:
            yield target(f"{name}: 99th percentile of C-STORE, relative to normal", self.latest(name, "store_p99_ratio"), "≤", 3, 1.5)
        rates = [self.values(name, "mb_per_s").get(0) for name in ("CT recovery", "CT import")]
        yield target("CT recovery: bytes per second relative to bulk import", divide(*rates), "≥", 0.7, 1)
        yield target("Idle traffic on six nodes, GB per day", self.values("Idle traffic", "gb_per_day").get(0), "≤", 10, 2)

    def comparison(self):
        """If the cluster had already passed Orthanc's size, its next larger size is used."""
        yield ["Search", "Studies", "Median ms", "Studies in Orthanc", "Orthanc's median ms", "Ratio"]
        for name in SEARCHES:
            ours = self.values(name, "latency_ms")
            for their_size, theirs in self.values(f"Orthanc: {name}", "latency_ms").items():
                size = min((size for size in ours if size >= their_size), default=None)
                yield [name, *map(format_number, [size, ours.get(size), their_size, theirs, divide(theirs, ours.get(size))])]

    def tables(self):
        targets = [["Measure", "Result", "Required", "Goal"]]
        for row in self.targets():
            targets.append([row["label"], format_number(row["value"]), format_limit(row["required"]), format_limit(row["goal"])])
        details = [["Operation", "Studies", *COLUMNS.values(), "Other results"]]
        for name in self.state["results"]:
            for size, sample in self.series(name).items() if name != "Fill" else []:
                others = ", ".join(f"{key} {format_number(value)}" for key, value in sample.items() if key not in COLUMNS)
                details.append([name, *map(format_number, [size or None, *map(sample.get, COLUMNS)]), others])
        runs = {"Commit: {commit}; machine: {machine}; quick: {quick}\n".format(**run) for run in self.state["finished"].values()}
        warnings = [f"Warning: {text}\n" for text in self.state["warnings"]]
        return "\n".join([*sorted(runs), *warnings, *map(format_table, [targets, list(self.comparison()), details])])

    def plot(self):
        def lines(measure, *names):
            return {name: self.values(name, measure) for name in names}

        requests = ["C-STORE", "C-GET", "WADO-RS study", "C-FIND by patient ID", "HL7 update"]
        searches = list(SEARCHES)
        routine = ["Incremental backup", "Idle minute", "health", "security audit show --actor", "security audit verify --checkpoint"]
        files = {"Catalog": "catalog_mb", "Search database": "search_mb", "Raft log": "log_mb"}
        panels = {
            "Stores and updates, CPU ms": lines("cpu_ms", *STORES, *UPDATES),
            "Retrievals, CPU ms": lines("cpu_ms", *RETRIEVALS),
            "Routine tasks, CPU ms": lines("cpu_ms", *routine),
            "Searches for studies, CPU ms": lines("cpu_ms", *searches[:5]),
            "Other searches, CPU ms": lines("cpu_ms", *searches[5:]),
            "Median latency, ms": lines("latency_ms", *requests),
            "Reads, kB": lines("read_kb", *requests, "Idle minute"),
            "Writes, kB": lines("written_kb", *requests, "Idle minute"),
            "99th percentile of C-STORE, ms": lines("store_p99_ms", "Normal operation", *DISTURBANCES),
            "Instances per second": {"Fill": self.fill_rates()},
            "Peak memory, MiB": {"Node during the fill": self.values("Fill", "node_mib")} | lines("client_mib", *BACKUP_TASKS),
            "Files of one node, MB": {label: self.values("Space", measure) for label, measure in files.items()},
        }
        drawn = [list(plot_panel(title, series, archive_instances(self.state["studies"]))) for title, series in panels.items()]
        return svg_panels("Costs against the number of instances", list(filter(None, drawn)), len(COLORS) * LEGEND_LINE_HEIGHT)


def divide(value, reference):
    return value / reference if value is not None and reference else None


def target(label, value, comparison, required, goal=None):
    return {"label": label, "value": value, "required": check(value, comparison, required), "goal": check(value, comparison, goal)}


def plot_panel(title, series, instances_max):
    """The vertical axis is logarithmic, so equal factors look the same for cheap and expensive operations."""
    values = [value for points in series.values() for value in points.values() if value > 0]
    if not values:
        return
    low = math.floor(math.log10(min(values)))
    high = math.floor(math.log10(max(values))) + 1

    def y(value):
        return AXIS_HEIGHT * (high - math.log10(value)) / (high - low)

    yield svg_text(AXIS_WIDTH / 2, -14, title, 'text-anchor="middle" font-weight="bold"')
    yield svg_text(AXIS_WIDTH / 2, AXIS_HEIGHT + 34, "Millions of instances")
    factors = (1, 2, 5) if high - low <= 2 else (1,)
    for value in [factor * 10**power for power in range(low, high) for factor in factors] + [10**high]:
        yield f'<path d="M0 {y(value):.1f}h{AXIS_WIDTH}" stroke="#dddddd"/>'
        yield svg_text(-8, y(value) + 4, f"{value:,.9g}", 'text-anchor="end"')
    for step in range(6):
        yield svg_text(AXIS_WIDTH * step / 5, AXIS_HEIGHT + 18, f"{instances_max * step / 5e6:.2g}")
    for index, (label, by_size) in enumerate(series.items()):
        color = COLORS[index]
        points = [(AXIS_WIDTH * archive_instances(size) / instances_max, y(value)) for size, value in by_size.items() if value > 0]
        path = " ".join(f"{left:.1f},{top:.1f}" for left, top in points)
        yield f'<polyline points="{path}" fill="none" stroke="{color}" stroke-width="2"/>'
        for left, top in points if len(points) < 10 else []:
            yield f'<circle cx="{left:.1f}" cy="{top:.1f}" r="3" fill="{color}"/>'
        top = AXIS_HEIGHT + 50 + index * LEGEND_LINE_HEIGHT
        yield f'<path d="M0 {top}h20" stroke="{color}" stroke-width="3"/>'
        yield svg_text(28, top + 4, label, 'text-anchor="start"')
