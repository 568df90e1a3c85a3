//! Measures several systems in alternating rounds, and compares their medians with those of the first.

use anyhow::ensure;

use super::workload::{Row, median, to_f64};

/// A comparison with a baseline fails if the geometric mean of its ratios is lower.
const MEAN_RATIO_MIN: f64 = 0.9;
/// The same for a single row, which varies more.
const ROW_RATIO_MIN: f64 = 0.7;

/// The name of a system, and a function that measures one round.
pub type System<'a> = (&'a str, Box<dyn FnMut() -> anyhow::Result<Vec<Row>> + 'a>);

/// Prints one table for each system after the first. Returns the ratios in the last table.
pub fn compare(
    title: &str,
    rounds: usize,
    mut systems: Vec<System<'_>>,
) -> anyhow::Result<Vec<f64>> {
    let mut results: Vec<Vec<Vec<Row>>> = systems.iter().map(|_| Vec::new()).collect();
    for _ in 0..rounds {
        for ((_, measure), results) in systems.iter_mut().zip(&mut results) {
            results.push(measure()?);
        }
    }
    let mut ratios = Vec::new();
    for ((other, _), other_results) in systems.iter().zip(&results).skip(1) {
        println!(
            "\n## {title}, compared with {other}: 3 sites x 2 nodes, 4+2; median of {rounds} alternating rounds"
        );
        println!(
            "{:32} {:>9} {:>9} {:>6} {:>9} {:>9}",
            "Workload x clients, unit", "Units/s", "Other", "Ratio", "CPU ms", "Other"
        );
        ratios.clear();
        for (index, Row { name, .. }) in results[0].first().into_iter().flatten().enumerate() {
            let medians = |field: fn(&Row) -> f64| {
                [&results[0], other_results]
                    .map(|rounds| median(rounds.iter().map(|rows| field(&rows[index])).collect()))
            };
            let [rate, other_rate] = medians(|row| row.units_per_second);
            let [cpu, other_cpu] = medians(|row| row.cpu_ms_per_unit);
            let ratio = rate / other_rate;
            println!("{name:32} {rate:9.1} {other_rate:9.1} {ratio:6.2} {cpu:9.2} {other_cpu:9.2}");
            ratios.push(ratio);
        }
        println!("{:52} {:6.2}", "Geometric mean", geometric_mean(&ratios));
    }
    Ok(ratios)
}

/// Fails if `ratios` to a baseline show a regression.
pub fn check_regression(title: &str, ratios: &[f64]) -> anyhow::Result<()> {
    ensure!(
        geometric_mean(ratios) >= MEAN_RATIO_MIN
            && ratios.iter().all(|ratio| *ratio >= ROW_RATIO_MIN),
        "{title} are slower than the baseline: the geometric mean must be at least {MEAN_RATIO_MIN}, and each ratio at least {ROW_RATIO_MIN}"
    );
    Ok(())
}

fn geometric_mean(ratios: &[f64]) -> f64 {
    (ratios.iter().map(|ratio| ratio.ln()).sum::<f64>() / to_f64(ratios.len() as u64)).exp()
}
