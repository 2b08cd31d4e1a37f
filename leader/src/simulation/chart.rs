//! Draws simulation results as an SVG 1.1 chart without scripts or embedded fonts.
//!
//! The upper panel shows the nodes needed and paid for on the day with the highest peak. The lower
//! panels show each autoscaler's cost and, after a sweep, its frontier of cost against service
//! level.

use std::fmt::Write as _;

use super::{Comparison, World};

const WIDTH: f64 = 1100.0;
const HEIGHT: f64 = 760.0;

/// One colour for each autoscaler in the results. Its curve of cost against overload uses the same
/// colour.
const COLOURS: [&str; 5] = ["#2f6fdd", "#d9480f", "#b8860b", "#8a94a6", "#2b8a3e"];
/// The legend shows each autoscaler's cost at the setting where this fraction of viewing time
/// exceeds the capacity.
const LEGEND_OVER_FRACTION: f64 = 1e-4;

const FRONTIER_COLOURS: [&str; 4] = [COLOURS[0], "#8fb4f0", COLOURS[1], COLOURS[2]];

/// A rectangular area of the chart, with the value range of each axis.
#[derive(Debug, Clone, Copy)]
struct Panel {
    left: f64,
    top: f64,
    width: f64,
    height: f64,
    x: (f64, f64),
    y: (f64, f64),
}

impl Panel {
    fn x(&self, value: f64) -> f64 {
        self.left + (value - self.x.0) / (self.x.1 - self.x.0) * self.width
    }

    fn y(&self, value: f64) -> f64 {
        self.top + self.height - (value - self.y.0) / (self.y.1 - self.y.0) * self.height
    }
}

pub fn draw(compared: &Comparison<'_>) -> String {
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {HEIGHT}\" \
         font-family=\"DejaVu Sans, Helvetica, Arial, sans-serif\" font-size=\"13\" fill=\"#1d2a3f\">\n\
         <rect width=\"{WIDTH}\" height=\"{HEIGHT}\" fill=\"#ffffff\"/>\n"
    );
    headline(&mut svg, compared);
    day(&mut svg, compared);
    bars(&mut svg, compared);
    frontier(&mut svg, compared);
    svg.push_str("</svg>\n");
    svg
}

fn text(svg: &mut String, (x, y): (f64, f64), more: &str, words: &str) {
    let words = words
        .replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;");
    let _ = writeln!(svg, "<text x=\"{x:.1}\" y=\"{y:.1}\" {more}>{words}</text>");
}

fn line(svg: &mut String, from: (f64, f64), to: (f64, f64), more: &str) {
    let _ = writeln!(
        svg,
        "<line x1=\"{:.1}\" y1=\"{:.1}\" x2=\"{:.1}\" y2=\"{:.1}\" {more}/>",
        from.0, from.1, to.0, to.1
    );
}

fn path(svg: &mut String, points: &[(f64, f64)], more: &str) {
    let _ = write!(svg, "<path d=\"");
    for (at, (x, y)) in points.iter().enumerate() {
        let _ = write!(svg, "{}{x:.1} {y:.1}", if at == 0 { "M" } else { "L" });
    }
    let _ = writeln!(svg, "\" {more}/>");
}

fn headline(svg: &mut String, compared: &Comparison<'_>) {
    let (Some((_, own)), Some(fixed)) = (compared.rows.first(), compared.outcome("fixed")) else {
        return;
    };
    let saved = (1.0 - own.node_hours / fixed.node_hours.max(f64::MIN_POSITIVE)) * 100.0;
    let (by, which) = if saved < 0.0 {
        (-saved, "more")
    } else {
        (saved, "less")
    };
    let title = format!("mtxfleet costs {by:.0} % {which} than a fixed cluster sized for the peak");
    text(
        svg,
        (40.0, 42.0),
        "font-size=\"24\" font-weight=\"bold\"",
        &title,
    );

    let (World { per_node, lead, .. }, unit) = (compared.world, compared.unit);
    let below = format!(
        "{}; {per_node:.0} {unit} per node, {} s from launch to service; {:.4} % of \
         {unit}-seconds over capacity",
        compared.what,
        lead.as_secs(),
        own.over_share() * 100.0
    );
    text(svg, (40.0, 66.0), "fill=\"#5b6b84\"", &below);
}

/// Draws the day with the highest peak, from midnight to midnight UTC if the trace covers the whole
/// day.
fn day(svg: &mut String, compared: &Comparison<'_>) {
    let (Some((_, own)), Some(fixed), Some((_, bound))) = (
        compared.rows.first(),
        compared.outcome("fixed"),
        compared.rows.last(),
    ) else {
        return;
    };

    let readers = &compared.world.needed(compared.trace);
    let step = compared.trace.step.as_secs_f64();
    let a_day = ((86_400.0 / step) as usize).min(readers.len());
    let peak = (0..readers.len())
        .max_by(|a, b| readers[*a].total_cmp(&readers[*b]))
        .unwrap_or_default();
    let clock =
        |at: usize| (compared.trace.start.0 as f64 / 1e3 + at as f64 * step) / 3_600.0 % 24.0;
    let since_midnight = (clock(peak) * 3_600.0 / step).round() as usize;
    let first = peak
        .saturating_sub(since_midnight)
        .min(readers.len() - a_day);
    let shown = first..first + a_day;
    let most = shown
        .clone()
        .map(|at| own.paid[at].max(fixed.paid[at]))
        .max()
        .unwrap_or(1);
    let begins = clock(first);
    let hours = a_day as f64 * step / 3_600.0;
    let x = (begins, begins + hours);
    let y = (0.0, f64::from(most) + 1.0);
    let panel = Panel {
        left: 70.0,
        top: 120.0,
        width: 860.0,
        height: 270.0,
        x,
        y,
    };

    text(
        svg,
        (40.0, 104.0),
        "font-weight=\"bold\"",
        "Nodes, on the day of the highest peak (UTC)",
    );

    let every = most.div_ceil(6).max(1);
    for nodes in (0..=most).step_by(every as usize) {
        let y = panel.y(f64::from(nodes));
        line(
            svg,
            (panel.left, y),
            (panel.left + panel.width, y),
            "stroke=\"#e3e8f0\"",
        );
        text(
            svg,
            (panel.left - 8.0, y + 4.0),
            "text-anchor=\"end\" fill=\"#5b6b84\"",
            &nodes.to_string(),
        );
    }

    let ticks = if hours > 12.0 {
        4.0
    } else {
        (hours / 4.0).max(1.0 / 60.0)
    };
    let mut hour = if hours > 12.0 {
        (begins / ticks).ceil() * ticks
    } else {
        begins
    };
    while hour <= begins + hours + 0.001 {
        let minutes = (hour * 60.0).round() as u32;
        let label = format!("{:02}:{:02}", minutes / 60 % 24, minutes % 60);
        text(
            svg,
            (panel.x(hour), panel.top + panel.height + 20.0),
            "text-anchor=\"middle\" fill=\"#5b6b84\"",
            &label,
        );
        hour += ticks;
    }

    // One point per minute is enough at this resolution.
    let thin = (60.0 / step).max(1.0) as usize;
    let time = |at: usize| panel.x(begins + (at - first) as f64 * step / 3_600.0);
    let mut area = vec![(panel.left, panel.y(0.0))];
    for chunk in shown.clone().step_by(thin) {
        let end = (chunk + thin).min(shown.end);
        let high = readers[chunk..end].iter().copied().fold(0.0, f64::max);
        area.push((time(chunk), panel.y(high)));
    }

    area.push((panel.left + panel.width, panel.y(0.0)));
    path(svg, &area, "fill=\"#d5dbe6\" stroke=\"none\"");
    let stairs = |nodes: &[u32]| {
        let mut points: Vec<(f64, f64)> = Vec::new();
        let mut last = None;
        for at in shown.clone() {
            let y = panel.y(f64::from(nodes[at]));
            if last != Some(nodes[at]) {
                points.extend(points.last().map(|before| (time(at), before.1)));
                points.push((time(at), y));
                last = Some(nodes[at]);
            }
        }

        points.extend(
            points
                .last()
                .map(|before| (panel.left + panel.width, before.1)),
        );
        points
    };

    path(
        svg,
        &stairs(&bound.paid),
        &format!(
            "fill=\"none\" stroke=\"{}\" stroke-width=\"1.2\"",
            COLOURS[4]
        ),
    );
    path(
        svg,
        &stairs(&own.paid),
        &format!(
            "fill=\"none\" stroke=\"{}\" stroke-width=\"2.5\"",
            COLOURS[0]
        ),
    );

    let dashed = format!(
        "fill=\"none\" stroke=\"{}\" stroke-width=\"2.5\" stroke-dasharray=\"9 5\"",
        COLOURS[3]
    );
    path(svg, &stairs(&fixed.paid), &dashed);

    let needed = format!("needed by {}", compared.unit);
    let legend = [
        (COLOURS[3], "fixed for the peak"),
        (COLOURS[0], "mtxfleet, paid"),
        (COLOURS[4], "clairvoyant, paid"),
        ("#aab4c5", needed.as_str()),
    ];
    for (at, (colour, words)) in legend.iter().enumerate() {
        let y = panel.top + 20.0 + at as f64 * 24.0;
        line(
            svg,
            (945.0, y),
            (967.0, y),
            &format!("stroke=\"{colour}\" stroke-width=\"4\""),
        );
        text(svg, (974.0, y + 4.0), "font-size=\"12\"", words);
    }
}

/// Draws a bar for each autoscaler with its configured settings, showing its cost and the fraction
/// of viewing time that exceeded the capacity.
fn bars(svg: &mut String, compared: &Comparison<'_>) {
    let Some((_, bound)) = compared.rows.last() else {
        return;
    };
    text(
        svg,
        (40.0, 452.0),
        "font-weight=\"bold\"",
        "Cost in node-hours, relative to the clairvoyant optimum",
    );

    let costs = || {
        compared
            .rows
            .iter()
            .map(|(_, outcome)| outcome.node_hours / bound.node_hours.max(1e-9))
    };
    let most = costs().fold(1.0, f64::max);
    for (at, ((name, outcome), cost)) in compared.rows.iter().zip(costs()).enumerate() {
        let y = 474.0 + at as f64 * 52.0;
        let width = cost / most * 300.0;
        text(svg, (40.0, y + 8.0), "", name);
        let colour = COLOURS[at % COLOURS.len()];
        let _ = writeln!(
            svg,
            "<rect x=\"40\" y=\"{:.1}\" width=\"{width:.1}\" height=\"20\" rx=\"3\" \
             fill=\"{colour}\"/>",
            y + 14.0
        );
        let value = format!("{cost:.2}");
        text(
            svg,
            (48.0 + width, y + 29.0),
            "font-weight=\"bold\"",
            &value,
        );

        let over = format!("{:.4} % over capacity", outcome.over_share() * 100.0);
        text(
            svg,
            (92.0 + width, y + 29.0),
            "font-size=\"12\" fill=\"#5b6b84\"",
            &over,
        );
    }
}

/// Draws each autoscaler's trade-off curve, with cost on the x axis and the fraction of viewing
/// time over capacity on a logarithmic y axis. Lower and further left is better.
fn frontier(svg: &mut String, compared: &Comparison<'_>) {
    let frontiers = compared.frontiers;
    if frontiers.is_empty() {
        text(
            svg,
            (620.0, 452.0),
            "fill=\"#5b6b84\"",
            "Use --frontier to plot cost against service level",
        );
        return;
    }

    let panel = Panel {
        left: 680.0,
        top: 480.0,
        width: 380.0,
        height: 220.0,
        x: (0.9, 2.0),
        y: (-3.0, 0.0),
    };
    text(
        svg,
        (600.0, 452.0),
        "font-weight=\"bold\"",
        "Cost against service, each rule swept: further left is better",
    );

    for (power, label) in [(0, "1 %"), (-1, "0.1 %"), (-2, "0.01 %"), (-3, "0.001 %")] {
        let y = panel.y(f64::from(power));
        let stroke = if power == -2 { "#33415c" } else { "#e3e8f0" };
        line(
            svg,
            (panel.left, y),
            (panel.left + panel.width, y),
            &format!("stroke=\"{stroke}\""),
        );
        text(
            svg,
            (panel.left - 8.0, y + 4.0),
            "text-anchor=\"end\" fill=\"#5b6b84\"",
            label,
        );
    }

    let mut cost = 1.0;
    while cost < panel.x.1 + 0.01 {
        let at = (panel.x(cost), panel.top + panel.height + 18.0);
        text(
            svg,
            at,
            "text-anchor=\"middle\" fill=\"#5b6b84\"",
            &format!("{cost:.2}"),
        );
        cost += 0.25;
    }

    let axis = format!(
        "{}-seconds over capacity, against cost relative to the optimum",
        compared.unit
    );
    text(
        svg,
        (panel.left, panel.top + panel.height + 40.0),
        "font-size=\"12\" fill=\"#5b6b84\"",
        &axis,
    );
    text(
        svg,
        (880.0, panel.top + 8.0),
        "font-size=\"12\" fill=\"#5b6b84\"",
        "cost at 0.01 % over capacity",
    );

    let inside = |x: f64, y: f64| {
        (panel.x.0..=panel.x.1).contains(&x) && (panel.y.0..=panel.y.1).contains(&y)
    };
    for (at, frontier) in frontiers.iter().enumerate() {
        let colour = FRONTIER_COLOURS[at % FRONTIER_COLOURS.len()];
        let mut points = Vec::new();
        for point in &frontier.points {
            let over = (point.over * 100.0).max(1e-9).log10();
            if inside(point.cost, over) {
                points.push((panel.x(point.cost), panel.y(over)));
            }
        }

        path(
            svg,
            &points,
            &format!("fill=\"none\" stroke=\"{colour}\" stroke-width=\"2.2\""),
        );

        for (x, y) in &points {
            let _ = writeln!(
                svg,
                "<circle cx=\"{x:.1}\" cy=\"{y:.1}\" r=\"2.6\" fill=\"{colour}\"/>"
            );
        }

        let y = panel.top + 24.0 + at as f64 * 17.0;
        line(
            svg,
            (880.0, y),
            (900.0, y),
            &format!("stroke=\"{colour}\" stroke-width=\"3\""),
        );

        let name = frontier.at(LEGEND_OVER_FRACTION).map_or_else(
            || frontier.name.to_owned(),
            |point| format!("{}: {:.2}", frontier.name, point.cost),
        );
        text(svg, (906.0, y + 4.0), "font-size=\"12\"", &name);
    }
}
