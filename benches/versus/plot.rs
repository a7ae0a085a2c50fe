//! Plots the results of several servers together.

use crate::mix::COLUMNS;
use plotters::prelude::*;
use std::path::Path;

const FILE: &str = "mix.svg";
const COLOURS: [RGBColor; 3] =
    [RGBColor(0, 110, 180), RGBColor(220, 120, 20), RGBColor(90, 90, 90)];

pub type Points = Vec<(f64, f64)>;

/// Writes mix.svg, with one chart per CSV column. Each element of `mixes` has the form `NAME=CSV`.
pub fn draw(mixes: &[String]) {
    let mixes: Vec<(&str, Vec<Points>)> = mixes
        .iter()
        .map(|mix| {
            let (name, path) = mix.split_once('=').expect("NAME=CSV");
            (name, read(path))
        })
        .collect();
    let area = SVGBackend::new(FILE, (900, 1000)).into_drawing_area();
    area.fill(&WHITE).expect("the picture takes it");
    let charts = area.split_evenly((4, 2));
    for (at, (chart, title)) in charts.iter().zip(&COLUMNS[1..]).enumerate() {
        let points = || mixes.iter().flat_map(|(_, columns)| &columns[at]);
        let most = |of: fn(&(f64, f64)) -> f64| points().map(of).fold(0.0, f64::max) * 1.05;
        let mut chart = ChartBuilder::on(chart)
            .caption(title, ("sans-serif", 15))
            .margin(8)
            .x_label_area_size(22)
            .y_label_area_size(50)
            .build_cartesian_2d(0.0..most(|point| point.0), 0.0..most(|point| point.1))
            .expect("a chart");
        let mesh = &mut chart.configure_mesh();
        mesh.disable_x_mesh().light_line_style(TRANSPARENT).draw().expect("axes");
        for ((name, columns), colour) in mixes.iter().zip(COLOURS) {
            let line = LineSeries::new(columns[at].iter().copied(), colour.stroke_width(2));
            let line = chart.draw_series(line).expect("a line").label(*name);
            line.legend(move |(x, y)| PathElement::new([(x, y), (x + 15, y)], colour));
        }
        let labels = &mut chart.configure_series_labels();
        labels.background_style(WHITE.mix(0.8)).position(SeriesLabelPosition::UpperLeft);
        labels.draw().expect("names");
    }
    area.present().expect("the file can be written");
    println!("{FILE}");
}

/// Writes one chart of each server's latency in milliseconds, by the seconds since a fault began.
pub fn draw_latencies(file: &Path, servers: &[(&str, Points)]) {
    let points = || servers.iter().flat_map(|(_, points)| points);
    let seconds = || points().map(|point| point.0);
    let seconds = seconds().fold(0.0, f64::min)..seconds().fold(0.0, f64::max);
    let longest_ms = points().map(|point| point.1).fold(0.0, f64::max);

    let area = SVGBackend::new(file, (760, 280)).into_drawing_area();
    area.fill(&WHITE).expect("the picture takes it");
    let mut chart = ChartBuilder::on(&area)
        .margin(10)
        .x_label_area_size(38)
        .y_label_area_size(56)
        .build_cartesian_2d(seconds, (0.5..2.0 * longest_ms).log_scale())
        .expect("a chart");

    let mesh = &mut chart.configure_mesh();
    mesh.x_desc("seconds since the fault began").y_desc("slowest put, ms");
    mesh.x_label_formatter(&|it| format!("{it:.0}")).y_label_formatter(&|it| format!("{it:.0}"));
    mesh.disable_x_mesh().light_line_style(TRANSPARENT).draw().expect("axes");

    for ((name, points), colour) in servers.iter().rev().zip(COLOURS) {
        let line = LineSeries::new(points.iter().copied(), colour.stroke_width(2));
        let line = chart.draw_series(line).expect("a line").label(*name);
        line.legend(move |(x, y)| PathElement::new([(x, y), (x + 15, y)], colour));
    }
    let labels = &mut chart.configure_series_labels();
    labels.position(SeriesLabelPosition::UpperLeft).draw().expect("names");
    area.present().expect("the file can be written");
}

/// Reads a CSV file into one series of (minute, value) points per column.
fn read(path: &str) -> Vec<Points> {
    let text = std::fs::read_to_string(path).unwrap_or_else(|error| panic!("{path}: {error}"));
    let mut columns = vec![Points::new(); COLUMNS.len() - 1];
    for line in text.lines().skip(1) {
        let figures: Vec<f64> = line.split(';').map(|n| n.parse().expect("a number")).collect();
        columns.iter_mut().zip(&figures[1..]).for_each(|(column, n)| column.push((figures[0], *n)));
    }
    columns
}
