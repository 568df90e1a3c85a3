//! Draws the report as a self-contained SVG picture, from top to bottom.

use std::collections::BTreeMap;

use super::{
    summary::{Report, Verdict},
    text,
};
use crate::{
    check::health::SAMPLE_INTERVAL_MS,
    history::{History, Span},
    record::HealthStatus,
};

const WIDTH: u64 = 1200;
const MARGIN: u64 = 24;
const PLOT_LEFT: u64 = 170;
const PLOT_WIDTH: u64 = 980;
const LINE_HEIGHT: u64 = 20;
const STRIP_HEIGHT: u64 = 14;
const BAR_WIDTH_MIN: u64 = 2;
const MARK_LABEL_WIDTH: u64 = 30;
const TIME_STEPS: u64 = 7;
/// The grid lines of the logarithmic chart of waits, whose base is at [`WAIT_BASE_MS`].
const WAIT_LABELS: [&str; 3] = ["0.1 s", "1 s", "10 s"];
const WAIT_BASE_MS: f64 = 10.0;
const DECADE_HEIGHT: u64 = 20;
const CHART_HEIGHT: u64 = 4 * DECADE_HEIGHT;

const GREEN: &str = "#1a7f37";
const RED: &str = "#cf222e";
const AMBER: &str = "#d4a017";
const BLUE: &str = "#2f6fbd";
const GRAY: &str = "#a8b1ba";
const PURPLE: &str = "#d8c8f5";
const BACKGROUND: &str = "#f3f5f7";
const LEGEND: [(&str, &str); 6] = [
    (BLUE, "Wait for a C-STORE"),
    (GREEN, "OK"),
    (AMBER, "Warning or other failure"),
    (RED, "Fails the test"),
    (GRAY, "Excused, or no answer"),
    (PURPLE, "Marked interval"),
];

struct Canvas {
    svg: String,
    period: Span,
    /// The lower edge of the current row.
    y: u64,
}

pub fn render(report: &Report, history: &History) -> String {
    let mut canvas = Canvas {
        svg: String::new(),
        period: report.span,
        y: MARGIN + LINE_HEIGHT,
    };
    let color = if report.verdict == Verdict::Passed {
        GREEN
    } else {
        RED
    };
    let style = format!("font-size:18px;font-weight:bold;fill:{color}");
    canvas.text(MARGIN, &style, &text::headline(report));
    canvas.paragraph(text::overview(report));
    canvas.time_axis();
    draw_marks(&mut canvas, report);
    for name in report.availability.keys() {
        draw_waits(&mut canvas, report, name);
        draw_failures(&mut canvas, report, name);
        draw_health(&mut canvas, report, history, name);
    }
    canvas.y += LINE_HEIGHT;
    canvas.strip("Verifications");
    for verification in &report.verifications {
        let color = if verification.findings == 0 {
            GREEN
        } else {
            RED
        };
        let span = Span::new(verification.start_ms, verification.end_ms);
        canvas.bar(span, STRIP_HEIGHT, color);
    }
    canvas.strip("Findings");
    let findings = report.findings.iter();
    canvas.bars(
        findings.map(|finding| Span::ending_at(finding.at_ms, 0)),
        |_| STRIP_HEIGHT,
        RED,
    );
    canvas.legend();
    let marks = report.marks.iter().map(text::describe_mark).zip(1..);
    canvas.paragraph(marks.map(|(mark, number)| format!("[{number}] {mark}")));
    canvas.paragraph(report.verifications.iter().map(text::describe_verification));
    canvas.finish()
}

/// Draws overlapping marks in separate rows.
fn draw_marks(canvas: &mut Canvas, report: &Report) {
    let label_ms = report.span.duration_ms() * MARK_LABEL_WIDTH / PLOT_WIDTH;
    let mut remaining = Vec::from_iter(report.marks.iter().zip(1..));
    while !remaining.is_empty() {
        canvas.strip("Marks");
        let mut free_from_ms = 0;
        remaining.retain(|(mark, number)| {
            let fits = mark.span.start_ms >= free_from_ms;
            if fits {
                canvas.bar(mark.span, STRIP_HEIGHT, PURPLE);
                canvas.text(
                    canvas.x(mark.span.start_ms),
                    "font-size:11px",
                    &format!("[{number}]"),
                );
                free_from_ms = mark.span.end_ms.max(mark.span.start_ms + label_ms);
            }
            !fits
        });
    }
}

fn draw_waits(canvas: &mut Canvas, report: &Report, name: &str) {
    let site = &report.availability[name];
    canvas.y += 2 * LINE_HEIGHT;
    canvas.text(MARGIN, "font-weight:bold", &format!("Site {name}"));
    canvas.y += CHART_HEIGHT - LINE_HEIGHT;
    canvas.bar(report.span, CHART_HEIGHT, BACKGROUND);
    let base = canvas.y;
    for label in WAIT_LABELS {
        canvas.y -= DECADE_HEIGHT;
        canvas.bar(report.span, 1, "white");
        canvas.text(
            PLOT_LEFT,
            "font-size:10px;text-anchor:end;transform:translate(-4px,5px)",
            label,
        );
    }
    canvas.y = base;
    let height = |wait: Span| {
        let decades = (wait.duration_ms() as f64 / WAIT_BASE_MS).log10();
        u64::from(crate::exam::round(decades * DECADE_HEIGHT as f64)).clamp(1, CHART_HEIGHT)
    };
    let waits = site.waits.iter().copied();
    let pauses = site.pauses.iter().copied();
    canvas.bars(waits.filter(|wait| site.is_excused(*wait)), height, GRAY);
    canvas.bars(pauses.clone(), height, BLUE);
    canvas.bars(
        pauses.filter(|pause| pause.duration_ms() > report.max_pause_ms),
        height,
        RED,
    );
}

fn draw_failures(canvas: &mut Canvas, report: &Report, name: &str) {
    for (label, is_c_store, color) in [
        ("Failed C-STOREs", true, RED),
        ("Other failures", false, AMBER),
    ] {
        canvas.strip(label);
        for (excused, color) in [(true, GRAY), (false, color)] {
            let failures = report.failures.iter().filter(|failure| {
                failure.site == name
                    && failure.is_c_store == is_c_store
                    && failure.excused == excused
            });
            canvas.bars(
                failures.map(|failure| failure.span()),
                |_| STRIP_HEIGHT,
                color,
            );
        }
    }
}

fn draw_health(canvas: &mut Canvas, report: &Report, history: &History, name: &str) {
    canvas.strip("Health");
    for timed in history
        .health
        .iter()
        .filter(|timed| timed.value.site == name)
    {
        let mut untruthful = report.health.untruthful.iter();
        let color = match timed.value.status {
            HealthStatus::Ok if untruthful.any(|sample| sample.at_ms == timed.at_ms) => RED,
            HealthStatus::Ok => GREEN,
            HealthStatus::NotOk => AMBER,
            HealthStatus::NoAnswer => GRAY,
        };
        let mut span = Span::ending_at(timed.at_ms, timed.value.duration_ms);
        span.end_ms = span.end_ms.max(span.start_ms + SAMPLE_INTERVAL_MS);
        canvas.bar(span, STRIP_HEIGHT, color);
    }
}

impl Canvas {
    fn x(&self, at_ms: u64) -> u64 {
        let offset_ms = at_ms.saturating_sub(self.period.start_ms);
        PLOT_LEFT + (offset_ms * PLOT_WIDTH / self.period.duration_ms().max(1)).min(PLOT_WIDTH)
    }

    fn text(&mut self, x: u64, style: &str, content: &str) {
        let y = self.y;
        let content = content
            .replace('&', "&amp;")
            .replace('<', "&lt;")
            .replace('>', "&gt;")
            .replace(char::is_control, " ");
        self.svg += &format!("<text x='{x}' y='{y}' dy='-3' style='{style}'>{content}</text>\n");
    }

    fn rectangle(&mut self, x: u64, width: u64, height: u64, color: &str) {
        let y = self.y - height;
        self.svg +=
            &format!("<rect x='{x}' y='{y}' width='{width}' height='{height}' fill='{color}'/>\n");
    }

    fn bar(&mut self, span: Span, height: u64, color: &str) {
        self.bars([span], |_| height, color);
    }

    /// Draws only the tallest of the bars that cover the same pixels, to keep the file small.
    fn bars(
        &mut self,
        spans: impl IntoIterator<Item = Span>,
        height: impl Fn(Span) -> u64,
        color: &str,
    ) {
        let mut bars = BTreeMap::new();
        for span in spans {
            let x = self.x(span.start_ms);
            let width = self.x(span.end_ms).saturating_sub(x).max(BAR_WIDTH_MIN);
            let tallest = bars.entry((x, width)).or_insert(0);
            *tallest = height(span).max(*tallest);
        }
        for ((x, width), height) in bars {
            self.rectangle(x, width, height, color);
        }
    }

    fn strip(&mut self, label: &str) {
        self.y += LINE_HEIGHT;
        self.text(MARGIN, "", label);
        self.bar(self.period, STRIP_HEIGHT, BACKGROUND);
    }

    fn paragraph(&mut self, lines: impl IntoIterator<Item = String>) {
        self.y += LINE_HEIGHT / 2;
        for line in lines {
            self.y += LINE_HEIGHT;
            self.text(MARGIN, "", &line);
        }
    }

    fn time_axis(&mut self) {
        self.y += 2 * LINE_HEIGHT;
        self.text(MARGIN, "", "Time (UTC)");
        for step in 0..=TIME_STEPS {
            let at_ms = self.period.start_ms + self.period.duration_ms() * step / TIME_STEPS;
            let label = text::format_time(at_ms, text::TIME);
            self.text(self.x(at_ms), "text-anchor:middle", &label);
        }
    }

    fn legend(&mut self) {
        self.y += 2 * LINE_HEIGHT;
        let mut x = MARGIN;
        for (color, label) in LEGEND {
            self.rectangle(x, STRIP_HEIGHT, STRIP_HEIGHT, color);
            self.text(x + LINE_HEIGHT, "", label);
            x += WIDTH / LEGEND.len() as u64;
        }
    }

    fn finish(self) -> String {
        let height = self.y + MARGIN;
        format!(
            "<svg xmlns='http://www.w3.org/2000/svg' width='{WIDTH}' height='{height}' \
             viewBox='0 0 {WIDTH} {height}' font-family='sans-serif' font-size='13'>\n\
             <title>pacsvault workload report</title>\n\
             <rect width='100%' height='100%' fill='white'/>\n{}</svg>\n",
            self.svg
        )
    }
}
