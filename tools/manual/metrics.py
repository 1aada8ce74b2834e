"""The reference of the Prometheus metrics. It is read from the sources, because a scrape shows only the metrics of the features in use."""

import re
from collections.abc import Iterator
from dataclasses import dataclass

from .common import ROOT, ManualError, Request, definition, expect_some, rust_fields, rust_source

PAGE_SOURCES = ["daemon/src/metrics/page.rs", "daemon/src/metrics/latency.rs"]
MAIN_COUNTERS = "api/ops/src/counters.rs"
# The files whose counters `snapshot_all_counters` in daemon/src/process/gateway.rs collects.
COUNTER_SOURCES = [
    MAIN_COUNTERS,
    "api/ops/src/counters/handles.rs",
    "api/ops/src/audit/mod.rs",
    "api/ops/src/trace/export.rs",
    "kms/src/maintenance.rs",
    "gpu/src/counters.rs",
    "gpu/src/gpu.rs",
]
COUNTER_FUNCTION = re.compile(r"^    pub(?:\(\w+\))? fn (?:snapshot|stages|named_values|counters|metrics|master_key_metrics)\(.*?^    }", re.M | re.S)
STRING = r'"((?:[^"\\]|\\.)*)"'
# `let help = "…";`, or a call such as `add_gauge("name", help, …)` or `add_counters("name", "…", …)`.
REGISTRATION = re.compile(rf'let help =\s*{STRING};|add_(?:\w+_)?(gauge|counter|histogram)s?\(\s*"(\w+)",\s*(?:help\b|{STRING})', re.S)
STAGE_SUFFIXES = {"times": "Executions of the stage", "wall_seconds": "Elapsed time of the stage", "busy_seconds": "Time that the stage ran without waiting"}


@dataclass
class Metric:
    # Without the prefix `tenfour_`. STAGE and TRANSPORT are placeholders.
    name: str
    kind: str
    help: str

    def __post_init__(self) -> None:
        if self.kind == "counter":
            self.name += "_total"


def registered_metrics() -> list[Metric]:
    metrics = []
    for path in PAGE_SOURCES:
        matches = REGISTRATION.findall(rust_source(path))
        expect_some(matches, "metrics", path)
        last_help = ""
        for bound_help, kind, name, inline_help in matches:
            last_help = bound_help or last_help
            if name:
                metrics.append(Metric(name, kind, re.sub(r"\\\n\s*", "", inline_help or last_help)))
    return metrics


def gateway_counters() -> tuple[list[Metric], list[Metric]]:
    """Returns the gateway's counters, and the stages of its data path."""
    counters, stages = [], []
    for path in COUNTER_SOURCES:
        source = rust_source(path)
        pairs = re.findall(r'\(\s*"(\w+)",\s*([^\n]+)', "\n".join(COUNTER_FUNCTION.findall(source)))
        expect_some(pairs, "counters", path)
        for name, expression in pairs:
            # `self.rdma_tokens.puts` is a field of another struct than `self.puts`.
            struct = r"\w+" if path != MAIN_COUNTERS else "RdmaTokenCounters" if ".rdma_tokens." in expression else "GatewayCounters"
            member = re.search(r"&\*?[\w.]+\.(\w+)", expression)
            field = next((field for field in rust_fields(source, struct) if member and field.name == member[1]), None)
            # A comment that links to Rust items is about the implementation.
            doc = field.doc if field and "[`" not in field.doc else ""
            if field and field.type == "StageTimings":
                stages.append(Metric(name, "stage", doc))
            else:
                # As in `add_gateway_counters`.
                is_gauge = name == "cache_bytes" or name.startswith(("open_", "master_key_"))
                counters.append(Metric("gateway_" + re.sub("_nanos$", "_seconds", name), "gauge" if is_gauge else "counter", doc))
    counters += [Metric(f"gateway_STAGE_{suffix}", "counter", text) for suffix, text in STAGE_SUFFIXES.items()]
    for verb, unit in re.findall(r'"\{provider\}_(\w+)_(\w+)"', rust_source(MAIN_COUNTERS)):
        counters.append(Metric(f"gateway_TRANSPORT_{verb}_{unit}", "counter", f"{unit.capitalize()} of stripes {verb} over `verbs`, `shm` or `tcp`"))
    return counters, stages


def undocumented(text: str) -> list[str]:
    """Returns the metrics that `text` names and the reference lacks."""
    counters, stages = gateway_counters()
    pattern = "|".join(metric.name.removesuffix("_total") for metric in registered_metrics() + counters)
    pattern = pattern.replace("STAGE", f"({'|'.join(stage.name for stage in stages)})").replace("TRANSPORT", "(verbs|shm|tcp)")
    return sorted({name for name in re.findall(r"\btenfour_(\w+)", text) if not re.fullmatch(f"({pattern})(_total|_bucket|_sum|_count)?", name)})


def check_alerts_and_dashboards() -> None:
    for path in [ROOT / "deploy/prometheus/tenfour.rules.yml", *(ROOT / "deploy/grafana").glob("*.json")]:
        # Dashboards also select metrics by patterns, which end in an underscore here.
        if names := [name for name in undocumented(path.read_text()) if not name.endswith("_")]:
            raise ManualError(f"{path.relative_to(ROOT)} uses metrics that tools/manual/metrics.py did not find in the sources: {', '.join(names)}")


def metrics(request: Request) -> Iterator[str]:
    counters, stages = gateway_counters()
    registered = registered_metrics()
    selected = {
        "cluster": [metric for metric in registered if not metric.name.startswith("gateway_")],
        "requests": [metric for metric in registered if metric.name.startswith("gateway_")],
        "counters": counters,
        "stages": stages,
    }[request.argument]
    for metric in sorted(selected, key=lambda metric: metric.name):
        text = request.describe(metric.name, metric.help)
        yield definition(f"`{metric.name}`", text) if metric.kind == "stage" else f"#### `tenfour_{metric.name}`\n\n*{metric.kind.capitalize()}.* {text}"
