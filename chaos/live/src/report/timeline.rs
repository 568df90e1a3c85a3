//! Draws a run as an SVG image: one row for each kind of fault, above charts that share its time
//! axis.
//!
//! # Invariants
//!
//! - The image needs no scripts or external resources, and all text from the record is escaped.
//! - Every sample is drawn, so averaging never hides a short outage. A line is interrupted where
//!   nothing was measured.

use std::{
    collections::BTreeSet,
    fmt::{self, Display, Formatter},
};

use crate::record::{Run, Sample};

// All lengths are in pixels.
const WIDTH: f64 = 1000.0;
const PLOT_LEFT: f64 = 130.0;
const PLOT_RIGHT: f64 = 970.0;
const TITLE_HEIGHT: f64 = 40.0;
const FAULT_ROW_HEIGHT: f64 = 18.0;
const LEGEND_HEIGHT: f64 = 34.0;
const CHART_HEIGHT: f64 = 80.0;
const AXIS_HEIGHT: f64 = 30.0;
/// The narrowest bar that is still visible.
const BAR_WIDTH_MIN: f64 = 2.0;

/// The time axis is divided into at most this many intervals.
const INTERVALS_MAX: u64 = 10;

const BLUE: &str = "#0072b2";
const GREEN: &str = "#009e73";
const RED: &str = "#d55e00";

/// One line of a chart.
struct Series {
    label: &'static str,
    color: &'static str,
    /// Extracts the value from a sample, given the length of the sample's interval in seconds.
    value: fn(&Sample, f64) -> Option<f64>,
}

/// The series of each chart. The series of one chart share a unit and a scale.
const CHARTS: &[&[Series]] = &[
    &[
        Series {
            label: "Writes/s",
            color: BLUE,
            value: |sample, seconds| Some(sample.counts.writes_acked as f64 / seconds),
        },
        Series {
            label: "Reads/s",
            color: GREEN,
            value: |sample, seconds| Some(sample.counts.reads_ok as f64 / seconds),
        },
        Series {
            label: "Failed requests/s",
            color: RED,
            value: |sample, seconds| Some(failed_requests(sample) / seconds),
        },
    ],
    &[
        Series {
            label: "Write latency, p99 (ms)",
            color: BLUE,
            value: |sample, _| sample.write_p99_ms,
        },
        Series {
            label: "Read latency, p99 (ms)",
            color: GREEN,
            value: |sample, _| sample.read_p99_ms,
        },
    ],
    &[
        Series {
            label: "Below target (MiB)",
            color: BLUE,
            value: |sample, _| sample.bytes_below_target.map(mebibytes),
        },
        Series {
            label: "Unreadable (MiB)",
            color: RED,
            value: |sample, _| sample.bytes_unreadable.map(mebibytes),
        },
    ],
    &[Series {
        label: "Responding nodes",
        color: BLUE,
        value: |sample, _| sample.nodes_responding.map(|count| count as f64),
    }],
];

/// The timeline of a run. Its `Display` output is an SVG document.
pub(super) struct Timeline<'a> {
    run: &'a Run,
    fault_kinds: BTreeSet<&'a str>,
    /// The end of the time axis. It is never zero.
    end_ms: u64,
}

impl<'a> Timeline<'a> {
    pub(super) fn new(run: &'a Run) -> Self {
        let sample_times = run.samples.iter().map(|sample| sample.at_ms);
        let fault_times = run
            .faults
            .iter()
            .map(|fault| fault.ended_ms.unwrap_or(fault.started_ms));
        let end_ms = sample_times.chain(fault_times).fold(1000, u64::max);
        Self {
            run,
            fault_kinds: run.faults.iter().map(|fault| fault.kind.as_str()).collect(),
            end_ms,
        }
    }

    fn x(&self, at_ms: u64) -> f64 {
        PLOT_LEFT + (PLOT_RIGHT - PLOT_LEFT) * at_ms.min(self.end_ms) as f64 / self.end_ms as f64
    }

    fn draw_time_axis(&self, out: &mut Formatter<'_>, bottom: f64) -> fmt::Result {
        let step_s = self
            .end_ms
            .div_ceil(1000 * INTERVALS_MAX)
            .next_multiple_of(5);
        let baseline = bottom + 18.0;
        for at_s in (0..=self.end_ms / 1000 / step_s).map(|step| step * step_s) {
            let x = self.x(at_s * 1000);
            writeln!(
                out,
                r#"<path d="M{x:.1},{TITLE_HEIGHT}V{bottom}" stroke="gainsboro"/>"#
            )?;
            writeln!(
                out,
                r#"<text x="{x:.1}" y="{baseline}" text-anchor="middle">{at_s} s</text>"#
            )?;
        }
        Ok(())
    }

    fn draw_fault_row(&self, out: &mut Formatter<'_>, kind: &str, top: f64) -> fmt::Result {
        let height = FAULT_ROW_HEIGHT - 4.0;
        draw_axis_label(out, kind, top + height / 2.0)?;
        for fault in self.run.faults.iter().filter(|fault| fault.kind == kind) {
            let x = self.x(fault.started_ms);
            let width = (self.x(fault.ended_ms.unwrap_or(self.end_ms)) - x).max(BAR_WIDTH_MIN);
            write!(
                out,
                r#"<rect x="{x:.1}" y="{top}" width="{width:.1}" height="{height}" fill="{RED}" "#
            )?;
            writeln!(
                out,
                r#"opacity="0.6"><title>{}. {}</title></rect>"#,
                fault.number,
                escape(&fault.description)
            )?;
        }
        Ok(())
    }

    fn draw_chart(&self, out: &mut Formatter<'_>, chart: &[Series], top: f64) -> fmt::Result {
        write!(out, r#"<text x="{PLOT_LEFT}" y="{}">"#, top - 8.0)?;
        for (index, Series { label, color, .. }) in chart.iter().enumerate() {
            let gap = if index == 0 { 0 } else { 16 };
            write!(out, r#"<tspan dx="{gap}" fill="{color}">{label}</tspan>"#)?;
        }
        writeln!(out, "</text>")?;

        let lines: Vec<Vec<Option<f64>>> = chart.iter().map(|series| self.values(series)).collect();
        let maximum = lines
            .iter()
            .flatten()
            .flatten()
            .copied()
            .fold(1.0, f64::max)
            .ceil();
        let bottom = top + CHART_HEIGHT;
        writeln!(
            out,
            r#"<path d="M{PLOT_LEFT},{top}V{bottom}H{PLOT_RIGHT}" fill="none" stroke="gray"/>"#
        )?;
        draw_axis_label(out, &maximum.to_string(), top)?;
        draw_axis_label(out, "0", bottom)?;

        for (Series { color, .. }, values) in chart.iter().zip(lines) {
            write!(
                out,
                r#"<path fill="none" stroke="{color}" stroke-width="1.5" stroke-linecap="round" d=""#
            )?;
            let mut continues_line = false;
            for (sample, value) in self.run.samples.iter().zip(values) {
                let x = self.x(sample.at_ms);
                match value.map(|value| bottom - CHART_HEIGHT * value / maximum) {
                    Some(y) if continues_line => write!(out, "L{x:.1},{y:.1}")?,
                    // The empty segment makes a point without neighbors visible as a dot.
                    Some(y) => write!(out, "M{x:.1},{y:.1}h0")?,
                    None => {}
                }
                continues_line = value.is_some();
            }
            writeln!(out, r#""/>"#)?;
        }
        Ok(())
    }

    /// Returns the value of `series` for each sample.
    fn values(&self, series: &Series) -> Vec<Option<f64>> {
        let mut values = Vec::new();
        let mut previous_ms = 0;
        for sample in &self.run.samples {
            let interval_ms = sample.at_ms.saturating_sub(previous_ms).max(1);
            values.push((series.value)(sample, interval_ms as f64 / 1000.0));
            previous_ms = sample.at_ms;
        }
        values
    }
}

impl Display for Timeline<'_> {
    fn fmt(&self, out: &mut Formatter<'_>) -> fmt::Result {
        let faults_bottom = TITLE_HEIGHT + FAULT_ROW_HEIGHT * self.fault_kinds.len() as f64;
        let charts_bottom = faults_bottom + (LEGEND_HEIGHT + CHART_HEIGHT) * CHARTS.len() as f64;
        let height = charts_bottom + AXIS_HEIGHT;
        let result = if self.run.is_verified_pass() {
            "PASSED"
        } else {
            "FAILED"
        };
        let title = format!(
            "{}, seed {}: {result}",
            escape(&self.run.scenario),
            self.run.seed
        );

        write!(
            out,
            r#"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" "#
        )?;
        writeln!(out, r#"font-family="sans-serif" font-size="12">"#)?;
        writeln!(out, r#"<rect width="100%" height="100%" fill="white"/>"#)?;
        writeln!(
            out,
            r#"<text x="{PLOT_LEFT}" y="24" font-size="16">{title}</text>"#
        )?;
        self.draw_time_axis(out, charts_bottom)?;
        let mut top = TITLE_HEIGHT;
        for kind in &self.fault_kinds {
            self.draw_fault_row(out, kind, top)?;
            top += FAULT_ROW_HEIGHT;
        }
        for chart in CHARTS {
            self.draw_chart(out, chart, top + LEGEND_HEIGHT)?;
            top += LEGEND_HEIGHT + CHART_HEIGHT;
        }
        writeln!(out, "</svg>")
    }
}

/// Draws `text` to the left of the plot, centered vertically at `y`.
fn draw_axis_label(out: &mut Formatter<'_>, text: &str, y: f64) -> fmt::Result {
    writeln!(
        out,
        r#"<text x="{}" y="{}" text-anchor="end">{}</text>"#,
        PLOT_LEFT - 8.0,
        y + 4.0,
        escape(text)
    )
}

fn failed_requests(sample: &Sample) -> f64 {
    let counts = &sample.counts;
    (counts.writes_rejected + counts.writes_unknown + counts.reads_failed) as f64
}

fn mebibytes(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

/// Escapes the content of an XML element. Control characters become spaces, because XML forbids
/// most of them.
fn escape(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
        .replace(char::is_control, " ")
}
