//! Draws the CPU time of a response against its size, as an SVG with logarithmic axes.

use std::{fmt::Write as _, ops::Range};

use anyhow::{Context, Result};

use crate::{
    encrypted::response_costs,
    subject::Subject,
    table::{Results, median},
};

/// Each curve's colour and dashes. The colours are Okabe and Ito's, for colour-blind readers.
const CURVES: [(Subject, &str, &str); 7] = [
    (Subject::Mesh, "#0072b2", "none"),
    (Subject::Baseline, "#56b4e9", "6 3"),
    (Subject::Clear, "#777777", "2 3"),
    (Subject::Wireguard, "#d55e00", "none"),
    (Subject::Nebula, "#009e73", "none"),
    (Subject::Kernel, "#cc79a7", "6 3"),
    (Subject::KernelWireguard, "#e69f00", "none"),
];
/// Each panel's number of connections, title and horizontal pixels.
const PANELS: [(u32, &str, Range<f64>); 2] =
    [(1, "1 connection", 60.0..370.0), (32, "32 connections", 430.0..740.0)];
const SIZES: [(f64, &str); 5] =
    [(64.0, "64 B"), (1400.0, "1.4 kB"), (4e3, "4 kB"), (16e3, "16 kB"), (64e3, "64 kB")];
const TOP: f64 = 60.0;
const BOTTOM: f64 = 360.0;
const LEGEND: f64 = 765.0;

const HEAD: &str = "<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 940 415' \
    font-family='sans-serif' font-size='12'>\n<rect width='940' height='415' fill='white'/>\n\
    <text x='20' y='24' font-size='15'>CPU time of the whole machine for one response, in µs \
    (less is better)</text>\n";

/// A logarithmic axis.
struct Axis {
    values: Range<f64>,
    pixels: Range<f64>,
}

impl Axis {
    fn pixel(&self, value: f64) -> f64 {
        let share = (value / self.values.start).log(self.values.end / self.values.start);
        (self.pixels.start + share * (self.pixels.end - self.pixels.start)).round()
    }
}

pub(super) fn responses(results: &Results) -> Result<String> {
    let mut svg = HEAD.to_owned();
    let costs = cost_axis(results)?;

    for (connections, title, pixels) in PANELS {
        let sizes = Axis { values: 50.0..80e3, pixels };
        grid(&mut svg, title, &sizes, &costs)?;

        // The first curve is drawn last, so that no other hides it.
        for (subject, colour, dashes) in CURVES.into_iter().rev() {
            let mut curve = Vec::new();
            for (bytes, cost) in points(results, subject, connections) {
                let x = sizes.pixel(bytes);
                let y = costs.pixel(cost);
                writeln!(svg, "<circle cx='{x}' cy='{y}' r='3' fill='{colour}'/>")?;
                curve.push((x, y));
            }
            line(&mut svg, &curve, colour, dashes)?;
        }
    }

    legend(&mut svg, results)?;
    Ok(svg + "</svg>\n")
}

/// The sizes that were measured for a subject, each with its cost.
fn points(results: &Results, subject: Subject, connections: u32) -> Vec<(f64, f64)> {
    let point = |(bytes, measure): (u32, &str)| {
        let row = results.rows.iter().find(|row| row.measure == measure)?;
        Some((f64::from(bytes), median(&row.figures, subject.name())?))
    };
    response_costs(connections).filter_map(point).collect()
}

/// The panels share this axis, which has room for all costs.
fn cost_axis(results: &Results) -> Result<Axis> {
    let rows = results.rows.iter().filter(|row| row.unit == "µs");
    let costs = rows.flat_map(|row| &row.figures).map(|figure| figure.median);
    let least = costs.clone().reduce(f64::min).context("no response was measured")?;
    let most = costs.fold(least, f64::max);
    Ok(Axis { values: least / 1.3..most * 1.3, pixels: BOTTOM..TOP })
}

fn grid(svg: &mut String, title: &str, sizes: &Axis, costs: &Axis) -> Result<()> {
    let Range { start: left, end: right } = sizes.pixels;
    let middle = left.midpoint(right);
    text(svg, (middle, TOP - 10.0), "middle", title)?;
    text(svg, (middle, BOTTOM + 40.0), "middle", "size of the response")?;

    for (bytes, label) in SIZES {
        let x = sizes.pixel(bytes);
        writeln!(svg, "<path d='M{x} {TOP}V{BOTTOM}' stroke='#e0e0e0'/>")?;
        text(svg, (x, BOTTOM + 18.0), "middle", label)?;
    }

    let ticks = (0..6).flat_map(|power| [1, 2, 5].map(|digit: u32| digit * 10_u32.pow(power)));
    for cost in ticks.map(f64::from).filter(|cost| costs.values.contains(cost)) {
        let y = costs.pixel(cost);
        writeln!(svg, "<path d='M{left} {y}H{right}' stroke='#e0e0e0'/>")?;
        text(svg, (left - 6.0, y + 4.0), "end", &cost.to_string())?;
    }
    Ok(())
}

fn legend(svg: &mut String, results: &Results) -> Result<()> {
    let mut y = TOP;
    for (subject, colour, dashes) in CURVES {
        if points(results, subject, 1).is_empty() {
            continue;
        }

        y += 22.0;
        line(svg, &[(LEGEND, y), (LEGEND + 26.0, y)], colour, dashes)?;
        text(svg, (LEGEND + 34.0, y + 4.0), "start", subject.name())?;
    }
    Ok(())
}

fn line(svg: &mut String, points: &[(f64, f64)], colour: &str, dashes: &str) -> Result<()> {
    if points.is_empty() {
        return Ok(());
    }

    let pairs: Vec<_> = points.iter().map(|(x, y)| format!("{x},{y}")).collect();
    let style = format!("stroke='{colour}' stroke-width='2' stroke-dasharray='{dashes}'");
    Ok(writeln!(svg, "<polyline points='{}' fill='none' {style}/>", pairs.join(" "))?)
}

fn text(svg: &mut String, (x, y): (f64, f64), anchor: &str, words: &str) -> Result<()> {
    Ok(writeln!(svg, "<text x='{x}' y='{y}' text-anchor='{anchor}'>{words}</text>")?)
}
