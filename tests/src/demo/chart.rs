//! Draws a terminal chart of the number of nodes and readers over the simulated day.

use super::day::Sample;

/// The number of columns, three per simulated hour.
const WIDTH: usize = 72;

const EIGHTHS: [char; 9] = [' ', '▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

pub(super) fn print(samples: &[Sample], max: u32) {
    println!("\nDistribution nodes (at most {max} allowed) and readers over the simulated day\n");
    for line in lines(samples) {
        println!("{line}");
    }
}

/// Returns the lines of the chart from top to bottom.
fn lines(samples: &[Sample]) -> Vec<String> {
    let columns = columns(samples);
    let top = columns.iter().map(|sample| sample.paid).max().unwrap_or(0);
    let peak = columns
        .iter()
        .map(|sample| sample.readers)
        .max()
        .unwrap_or(0)
        .max(1);
    let row = |row: u32| {
        let cells: String = columns
            .iter()
            .map(|sample| if sample.paid >= row { '█' } else { ' ' })
            .collect();
        format!("  {row:>2} nodes |{cells}|")
    };

    let mut lines: Vec<String> = (1..=top).rev().map(row).collect();
    let readers: String = columns
        .iter()
        .map(|sample| EIGHTHS[(sample.readers * 8).div_ceil(peak) as usize])
        .collect();
    lines.push(format!("  readers  |{readers}| peak {peak}"));
    lines.push(format!(
        "            {:<18}{:<18}{:<18}{:<12}24 h",
        0, 6, 12, 18
    ));
    lines
}

/// Picks one sample per column: the sample with the most nodes in those twenty minutes, or the
/// previous sample if there is none.
fn columns(samples: &[Sample]) -> Vec<Sample> {
    let mut columns = Vec::with_capacity(WIDTH);
    let mut last = samples.first().copied();
    for column in 0..WIDTH {
        let here = |sample: &&Sample| (sample.hour / 24.0 * WIDTH as f64) as usize == column;
        last = samples
            .iter()
            .filter(here)
            .max_by_key(|sample| sample.paid)
            .copied()
            .or(last);
        columns.extend(last);
    }

    columns
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn column_height_shows_nodes_with_readers_below() {
        let sample = |hour: f64, paid, readers| Sample {
            hour,
            readers,
            paid,
            serving: paid,
        };
        let drawn = lines(&[sample(0.0, 2, 4), sample(12.0, 3, 40), sample(18.0, 2, 8)]);
        assert_eq!(drawn.len(), 5, "{drawn:#?}");

        let filled = |line: &str| line.matches('█').count();
        assert_eq!(
            filled(&drawn[0]),
            18,
            "three nodes for a quarter of the day: {drawn:#?}"
        );
        assert_eq!(filled(&drawn[1]), WIDTH);
        assert!(
            drawn[3].contains('▁') && drawn[3].contains('█') && drawn[3].ends_with("peak 40"),
            "{drawn:#?}"
        );
    }

    #[test]
    fn no_samples_draw_an_empty_chart() {
        assert_eq!(columns(&[]).len(), 0);
        assert_eq!(lines(&[]).len(), 2);
    }
}
