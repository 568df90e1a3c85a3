//! Plots the capacity of each year as stacked bars, for a terminal and as an SVG image.

use crate::sizing::{
    estimate::{Estimate, Year},
    units::{size_text, size_unit},
};

/// The length of the longest bar in a terminal.
const BAR_COLUMNS: u32 = 60;

const IMAGE_WIDTH: f64 = 800.0;
const IMAGE_HEIGHT: f64 = 420.0;
const PLOT_LEFT: f64 = 80.0;
const PLOT_WIDTH: f64 = 696.0;
const PLOT_BOTTOM: f64 = 368.0;
const PLOT_HEIGHT: f64 = 288.0;
const LEGEND_ENTRY_WIDTH: f64 = 232.0;
const GRID_INTERVALS_MAX: u32 = 6;
const YEAR_LABELS_MAX: usize = 25;

/// One part of each bar.
struct Series {
    label: &'static str,
    symbol: char,
    /// The colors are from the Okabe–Ito palette, which is legible with color blindness.
    color: &'static str,
    bytes: fn(&Year) -> f64,
}

/// The parts of a bar, starting at the axis. The first two add up to the raw disk capacity.
const SERIES: [Series; 3] = [
    Series {
        label: "Stored on disks",
        symbol: '#',
        color: "#0072b2",
        bytes: |year| year.disk_stored_bytes,
    },
    Series {
        label: "Repair headroom and reserve",
        symbol: '-',
        color: "#56b4e9",
        bytes: |year| year.raw_disk_bytes - year.disk_stored_bytes,
    },
    Series {
        label: "Stored in buckets",
        symbol: 'o',
        color: "#e69f00",
        bytes: |year| year.cloud.as_ref().map_or(0.0, |cloud| cloud.stored_bytes),
    },
];

/// Returns a legend and one horizontal bar for each year, without a final newline.
pub fn terminal(estimate: &Estimate) -> String {
    let legend: Vec<String> = used_series(estimate)
        .map(|series| format!("{} {}", series.symbol, series.label))
        .collect();
    let mut lines = vec![legend.join("   ")];
    let column_bytes = estimate.peak(total_bytes) / f64::from(BAR_COLUMNS);
    for year in estimate.years() {
        let bar: String = (0..BAR_COLUMNS)
            .filter_map(|column| series_at(year, (f64::from(column) + 0.5) * column_bytes))
            .map(|series| series.symbol)
            .collect();
        lines.push(format!(
            "{:>4} |{bar} {}",
            year.number,
            size_text(total_bytes(year))
        ));
    }
    lines.join("\n")
}

/// Returns an SVG document with one vertical bar for each year.
pub fn svg(estimate: &Estimate) -> String {
    let peak_bytes = estimate.peak(total_bytes);
    let step_bytes = grid_step(peak_bytes);
    let top_bytes = (peak_bytes / step_bytes).ceil() * step_bytes;
    let mut elements = vec![
        format!(
            r#"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {IMAGE_WIDTH} {IMAGE_HEIGHT}" font-family="sans-serif" font-size="12">"#
        ),
        "<title>Estimated capacity at the end of each year</title>".to_owned(),
        r#"<rect width="100%" height="100%" fill="white"/>"#.to_owned(),
        format!(
            r#"<text x="{PLOT_LEFT}" y="28" font-size="15" font-weight="bold">Estimated capacity at the end of each year</text>"#
        ),
        format!(
            r#"<text x="{}" y="{}" text-anchor="middle">Year</text>"#,
            PLOT_LEFT + PLOT_WIDTH / 2.0,
            PLOT_BOTTOM + 38.0
        ),
    ];
    elements.extend(svg_legend(estimate));
    elements.extend(svg_grid(step_bytes, top_bytes));
    elements.extend(svg_bars(estimate, top_bytes));
    elements.push("</svg>\n".to_owned());
    elements.join("\n")
}

fn svg_legend(estimate: &Estimate) -> Vec<String> {
    let mut elements = Vec::new();
    let mut x = PLOT_LEFT;
    for Series { label, color, .. } in used_series(estimate) {
        elements.push(format!(
            r#"<rect x="{x}" y="44" width="12" height="12" fill="{color}"/>"#
        ));
        elements.push(format!(r#"<text x="{}" y="54">{label}</text>"#, x + 18.0));
        x += LEGEND_ENTRY_WIDTH;
    }
    elements
}

fn svg_grid(step_bytes: f64, top_bytes: f64) -> Vec<String> {
    // The step is a whole number of this unit, so no label needs a fraction.
    let (unit_bytes, symbol) = size_unit(step_bytes);
    (0..=GRID_INTERVALS_MAX)
        .map(|index| f64::from(index) * step_bytes)
        .take_while(|bytes| *bytes <= top_bytes)
        .map(|bytes| {
            let y = PLOT_BOTTOM - bytes / top_bytes * PLOT_HEIGHT;
            format!(
                r##"<path d="M{PLOT_LEFT} {y:.1}h{PLOT_WIDTH}" stroke="#dddddd"/><text x="{}" y="{:.1}" text-anchor="end">{:.0} {symbol}</text>"##,
                PLOT_LEFT - 8.0,
                y + 4.0,
                bytes / unit_bytes
            )
        })
        .collect()
}

fn svg_bars(estimate: &Estimate, top_bytes: f64) -> Vec<String> {
    let years = estimate.years();
    let slot_width = PLOT_WIDTH / years.len() as f64;
    let width = slot_width * 0.7;
    let label_interval = years.len().div_ceil(YEAR_LABELS_MAX);
    let mut elements = Vec::new();
    for (index, year) in years.iter().enumerate() {
        let center = PLOT_LEFT + (index as f64 + 0.5) * slot_width;
        let x = center - width / 2.0;
        let mut y = PLOT_BOTTOM;
        for series in used_series(estimate) {
            let bytes = (series.bytes)(year);
            let height = bytes / top_bytes * PLOT_HEIGHT;
            y -= height;
            elements.push(format!(
                r#"<rect x="{x:.1}" y="{y:.1}" width="{width:.1}" height="{height:.1}" fill="{}"><title>{} in year {}: {}</title></rect>"#,
                series.color,
                series.label,
                year.number,
                size_text(bytes)
            ));
        }
        if (index + 1).is_multiple_of(label_interval) {
            elements.push(format!(
                r#"<text x="{center:.1}" y="{}" text-anchor="middle">{}</text>"#,
                PLOT_BOTTOM + 18.0,
                year.number
            ));
        }
    }
    elements
}

/// Returns the smallest step of 1, 2 or 5 times a power of ten with which the grid reaches
/// `peak_bytes`.
fn grid_step(peak_bytes: f64) -> f64 {
    std::iter::successors(Some(1.0_f64), |power| Some(power * 10.0))
        .take_while(|power| power.is_finite())
        .flat_map(|power| [power, 2.0 * power, 5.0 * power])
        .find(|step| step * f64::from(GRID_INTERVALS_MAX) >= peak_bytes)
        .unwrap_or(peak_bytes)
}

fn used_series(estimate: &Estimate) -> impl Iterator<Item = &'static Series> {
    SERIES
        .iter()
        .filter(|series| estimate.peak(series.bytes) > 0.0)
}

/// Returns the part of the bar of `year` that contains the position `offset_bytes`.
fn series_at(year: &Year, offset_bytes: f64) -> Option<&'static Series> {
    let mut end_bytes = 0.0;
    SERIES.iter().find(|series| {
        end_bytes += (series.bytes)(year);
        offset_bytes < end_bytes
    })
}

fn total_bytes(year: &Year) -> f64 {
    SERIES.iter().map(|series| (series.bytes)(year)).sum()
}
