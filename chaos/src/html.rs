//! Renders a chaos test run as a self-contained HTML page. The page shows a timeline of faults,
//! latencies and errors, followed by the text report.

use crate::load::history::OperationRecord;
use crate::report::RunReport;
use std::fmt::Write;

const PAGE_WIDTH: f64 = 1160.0;
const LEFT_MARGIN: f64 = 110.0;
const PLOT_TOP: f64 = 20.0;
const PLOT_HEIGHT: f64 = 260.0;
const FAULT_LANE_HEIGHT: f64 = 14.0;
/// Range of the latency axis; values outside it are drawn at the edge.
const LATENCY_RANGE_MS: (f64, f64) = (1.0, 30_000.0);
const PAGE_CSS: &str = "body{font:14px system-ui,sans-serif;margin:2em;color:#222;background:#fff}svg text{font:11px system-ui,sans-serif;fill:#444}\
pre{background:#f5f5f5;padding:1em;overflow-x:auto}.key span{margin-right:1.5em}.good{color:#17692f}.bad{color:#b00020}";

pub fn render_page(run_report: &RunReport) -> String {
    let verdict_html = match run_report.violations.len() {
        0 => "<p class=\"good\">No invariant was violated.</p>".to_owned(),
        violation_count => {
            format!(
                "<p class=\"bad\">{violation_count} invariant violations; they are listed below.</p>"
            )
        }
    };
    format!(
        "<!doctype html><html lang=\"en\"><meta charset=\"utf-8\"><title>tenfour chaos, seed \
         {seed}</title><style>{PAGE_CSS}</style><h1>tenfour under faults, seed \
         {seed}</h1>{verdict_html}<p class=\"key\">Each mark is one operation, with latency on the \
         vertical axis: <span style=\"color:{}\">● read</span><span style=\"color:{}\">● \
         write</span><span style=\"color:{}\">✕ failed</span><span style=\"color:{}\">✕ \
         unknown</span><span style=\"color:{}\">✕ wrong</span>The lanes below show faults by \
         process. Yellow bar: pause. Blue bar: partition. Black bar: slow node or \
         full disk. Tick: kill. Ring: wiped directory or corrupted files. Hover over a \
         mark for details.</p>{}<pre>{}</pre></html>\n",
        colour_for_category("read"),
        colour_for_category("write"),
        colour_for_category("failed"),
        colour_for_category("unknown"),
        colour_for_category("wrong"),
        render_timeline(run_report),
        escape_html(&run_report.render_text()),
        seed = run_report.seed,
    )
}

fn colour_for_category(category: &str) -> &'static str {
    match category {
        "read" => "#4a7fb5",
        "write" => "#3a9a6a",
        "failed" => "#d98200",
        "unknown" => "#8a3ffc",
        _ => "#b00020",
    }
}

fn render_timeline(run_report: &RunReport) -> String {
    let run_end_us = run_report
        .history
        .iter()
        .map(|record| record.end_us)
        .chain(run_report.faults.iter().map(|fault| fault.until))
        .max();
    let pixels_per_us = (PAGE_WIDTH - LEFT_MARGIN - 10.0) / run_end_us.unwrap_or(1).max(1) as f64;
    let time_to_x = |time_us: u64| LEFT_MARGIN + time_us as f64 * pixels_per_us;
    let mut victim_names: Vec<&str> = run_report
        .faults
        .iter()
        .map(|fault| fault.victim.as_str())
        .collect();
    victim_names.sort_unstable();
    victim_names.dedup();
    let lanes_top = PLOT_TOP + PLOT_HEIGHT + 30.0;
    let height = lanes_top + victim_names.len() as f64 * FAULT_LANE_HEIGHT + 20.0;
    let mut svg = format!(
        "<svg width=\"{PAGE_WIDTH}\" height=\"{height}\" role=\"img\" aria-label=\"timeline\">"
    );
    draw_axes(&mut svg, run_end_us.unwrap_or(0), &time_to_x);
    for record in &run_report.history {
        draw_operation(&mut svg, record, time_to_x(record.start_us));
    }
    for (lane_index, victim_name) in victim_names.iter().enumerate() {
        let lane_top = lanes_top + lane_index as f64 * FAULT_LANE_HEIGHT;
        let _ = write!(
            svg,
            "<text x=\"4\" y=\"{:.1}\">{}</text>",
            lane_top + 10.0,
            escape_html(victim_name)
        );
        let _ = write!(
            svg,
            "<path d=\"M{LEFT_MARGIN} {0:.1}H{PAGE_WIDTH}\" stroke=\"#eee\"/>",
            lane_top + FAULT_LANE_HEIGHT / 2.0
        );
        for fault in run_report
            .faults
            .iter()
            .filter(|fault| fault.was_injected && fault.victim == *victim_name)
        {
            let left = time_to_x(fault.at);
            let width = (time_to_x(fault.until) - time_to_x(fault.at)).max(3.0);
            let tooltip = format!(
                "{} at {:.1} s: {}",
                fault.kind.name(),
                fault.at as f64 / 1e6,
                fault.note
            );
            let opening_tag = match fault.kind.name() {
                "flip-bits" | "wipe-node" | "wipe-meta" => format!(
                    "<circle cx=\"{left:.1}\" cy=\"{:.1}\" r=\"4\" fill=\"none\" \
                     stroke=\"#b00020\">",
                    lane_top + FAULT_LANE_HEIGHT / 2.0
                ),
                kind_name => format!(
                    "<rect x=\"{left:.1}\" y=\"{:.1}\" width=\"{width:.1}\" height=\"10\" \
                     fill=\"{}\">",
                    lane_top + 2.0,
                    match kind_name.split('-').next() {
                        Some("pause") => "#c9b458",
                        Some("cut") => "#4a7fb5",
                        _ => "#222",
                    }
                ),
            };
            let closing_tag = if opening_tag.starts_with("<circle") {
                "</circle>"
            } else {
                "</rect>"
            };
            let _ = write!(
                svg,
                "{opening_tag}<title>{}</title>{closing_tag}",
                escape_html(&tooltip)
            );
        }
    }
    svg.push_str("</svg>");
    svg
}

/// Maps a latency to its y coordinate on the logarithmic axis.
fn latency_to_y(latency_us: u64) -> f64 {
    let (min_ms, max_ms) = LATENCY_RANGE_MS;
    let latency_ms = (latency_us as f64 / 1000.0).clamp(min_ms, max_ms);
    PLOT_TOP + PLOT_HEIGHT * (1.0 - (latency_ms / min_ms).ln() / (max_ms / min_ms).ln())
}

fn draw_axes(svg: &mut String, end_us: u64, time_to_x: &impl Fn(u64) -> f64) {
    for (latency_us, label) in [
        (1000, "1 ms"),
        (10_000, "10 ms"),
        (100_000, "100 ms"),
        (1_000_000, "1 s"),
        (10_000_000, "10 s"),
    ] {
        let y_pos = latency_to_y(latency_us);
        let _ = write!(
            svg,
            "<path d=\"M{LEFT_MARGIN} {y_pos:.1}H{PAGE_WIDTH}\" stroke=\"#ddd\"/><text x=\"60\" \
             y=\"{:.1}\">{label}</text>",
            y_pos + 4.0
        );
    }
    let tick_interval_s = [1, 2, 5, 10, 30, 60, 300]
        .into_iter()
        .find(|interval_s| end_us / 1_000_000 / interval_s <= 20)
        .unwrap_or(600);
    for tick_time_s in
        (0..=end_us / 1_000_000).step_by(usize::try_from(tick_interval_s).unwrap_or(600))
    {
        let x_pos = time_to_x(tick_time_s * 1_000_000);
        let _ = write!(
            svg,
            "<text x=\"{x_pos:.1}\" y=\"{:.1}\">{tick_time_s} s</text>",
            PLOT_TOP + PLOT_HEIGHT + 16.0
        );
    }
}

fn draw_operation(svg: &mut String, record: &OperationRecord, x: f64) {
    let y_pos = latency_to_y(record.end_us.saturating_sub(record.start_us));
    let category = match record.outcome.kind_name() {
        "ok" | "refused" if record.action.is_write() => "write",
        "ok" | "refused" => "read",
        failure_kind => failure_kind,
    };
    let colour = colour_for_category(category);
    if matches!(category, "read" | "write") {
        let _ = write!(
            svg,
            "<circle cx=\"{x:.1}\" cy=\"{y_pos:.1}\" r=\"1.4\" fill=\"{colour}\" fill-opacity=\".6\"/>"
        );
        return;
    }
    let tooltip = format!(
        "{} {} via {}: {:?}",
        record.action.kind_name(),
        record.key,
        record.endpoint,
        record.outcome
    );
    let _ = write!(
        svg,
        "<path d=\"M{:.1} {:.1}l6 6m0 -6l-6 6\" stroke=\"{colour}\" \
         stroke-width=\"1.5\"><title>{}</title></path>",
        x - 3.0,
        y_pos - 3.0,
        escape_html(&tooltip)
    );
}

fn escape_html(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
        .replace('"', "&quot;")
}
