//! Renders time series as one-line bar graphs (sparklines).

use std::time::{Duration, SystemTime};

use rampmeter_api::v1::{Graph, GraphPoint};

use crate::{
    style::{Tone, Word},
    table::Table,
    view::Eye,
    words,
};

/// The time span of the traffic graphs that [`last_hour`] renders. On a wide terminal, each column
/// covers one minute.
pub(crate) const HOUR: Duration = Duration::from_hours(1);

/// The number of columns reserved for a graph's label and peak value.
const BESIDE: usize = 28;

/// The characters for the bars of a graph, from lowest to highest.
const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

/// Returns the bar for a value from 0 to 1. Zero is drawn as a dot, and missing data as a space.
pub(crate) fn bar(share: Option<f64>) -> char {
    match share {
        None => ' ',
        Some(share) if share > 0.0 => {
            let height = (share * BARS.len() as f64).ceil() as usize;
            BARS[height.clamp(1, BARS.len()) - 1]
        }
        Some(_) => '·',
    }
}

/// Renders a backend's traffic over the last hour, with one graph for each statistic. Returns an
/// empty string if there were no requests.
pub(crate) fn last_hour(graph: &Graph, eye: Eye) -> String {
    type Line = (&'static str, fn(&GraphPoint) -> f32, fn(f64) -> String);
    let per_second = |rate| format!("{}/s", words::rate(rate));
    let lines: [Line; 6] = [
        ("requests", |p| p.requests_per_second, per_second),
        ("failed", |p| p.failed_per_second, per_second),
        ("rejected", |p| p.refused_per_second, per_second),
        ("moved", |p| p.moved_per_second, per_second),
        ("admission", |p| p.admission, words::percent),
        (
            "p99",
            |p| p.latency_p99_seconds,
            |seconds| words::duration(Duration::try_from_secs_f64(seconds).unwrap_or_default()),
        ),
    ];
    if graph
        .points
        .iter()
        .all(|p| p.requests_per_second + p.refused_per_second + p.moved_per_second == 0.0)
    {
        return String::new();
    }
    let columns = eye
        .width
        .map_or(60, |width| width.saturating_sub(BESIDE).clamp(10, 60));
    let mut table = Table::plain();
    for (name, figure, shown) in lines {
        let mut highest = vec![None; columns];
        for point in &graph.points {
            let at = point.time.and_then(|at| SystemTime::try_from(at).ok());
            let age = eye
                .now
                .duration_since(at.unwrap_or(eye.now))
                .unwrap_or_default();
            let back = (age.div_duration_f64(HOUR) * columns as f64) as usize;
            if let Some(column) = (columns - 1).checked_sub(back) {
                highest[column] =
                    Some(f64::from(figure(point)).max(highest[column].unwrap_or(0.0)));
            }
        }
        let most = highest.iter().flatten().copied().fold(0.0, f64::max);
        let bars: String = highest
            .iter()
            .map(|value| bar(value.map(|value| value / most)))
            .collect();
        table.row([
            Word::new(name, Tone::Faint),
            bars.into(),
            format!("≤ {}", shown(most)).into(),
        ]);
    }
    let mut out = "\nLast hour (newest on the right)\n".to_owned();
    table.write(&mut out, "  ", eye.colour);
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outage_shows_where_it_began_within_the_hour() {
        let now = SystemTime::UNIX_EPOCH + 100 * HOUR;
        let mut graph = Graph::default();
        for minutes_ago in 0..30 {
            let point = GraphPoint {
                time: Some((now - Duration::from_mins(minutes_ago)).into()),
                requests_per_second: if minutes_ago < 12 { 0.0 } else { 40.0 },
                ..Default::default()
            };
            graph.points.push(point);
        }
        let eye = Eye {
            now,
            colour: false,
            width: Some(BESIDE + 10),
        };
        let text = last_hour(&graph, eye);
        assert_eq!(text.lines().nth(2), Some("  requests        ███··  ≤ 40/s"));
        assert_eq!(last_hour(&Graph::default(), eye), "");
    }
}
