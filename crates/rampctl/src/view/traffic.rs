//! Renders the tables of endpoints and of routes, which several commands and `rampctl top` show.

use rampmeter_api::v1::{
    Coverage, EndpointRow, EndpointState as State, ListEndpointsResponse, ListRoutesResponse,
    RequestStatistics, RouteRow,
};

use crate::{
    style::{Tone, Word},
    table::Table,
    view::{Eye, backends},
    words, wrap,
};

/// The number of status codes that a row names.
const CODES: usize = 3;

/// The width at which a route's conditions are cut off, so that one long route does not widen all
/// rows.
const ROUTE_WIDTH: usize = 60;

/// Renders a table of endpoints. `more` says how to see the rows that were left out.
pub(crate) fn endpoints(
    list: &ListEndpointsResponse,
    indent: &str,
    more: &str,
    eye: Eye,
) -> String {
    let headings = [
        "BACKEND", "ENDPOINT", "STATE", "REQ/S", "FAILING", "P50", "P99", "NOTE",
    ];
    let rows = list.endpoints.iter().map(|row| {
        let [rate, failing, p50, p99] = figures(row.statistics.as_ref());
        let (backend, address) = (Word::plain(&row.backend), Word::plain(&row.address));
        let (state, note) = (state(row.state()), note(row, eye));
        [backend, address, state, rate, failing, p50, p99, note]
    });
    let footer = footer(list.endpoints.len(), list.total_size, &list.coverage, more);
    render(headings, rows, &footer, indent, eye)
}

/// Renders a table of routes. `more` says how to see the rows that were left out.
pub(crate) fn routes(list: &ListRoutesResponse, indent: &str, more: &str, eye: Eye) -> String {
    let headings = [
        "SERVICE", "ROUTE", "LABEL", "METHOD", "REQ/S", "FAILING", "P50", "P99", "STATUS",
    ];
    let rows = list.routes.iter().map(|row| {
        let [rate, failing, p50, p99] = figures(row.statistics.as_ref());
        let codes = row.statistics.as_ref().map(codes).unwrap_or_default();
        let or_dash = |text: &str| Word::plain(if text.is_empty() { "-" } else { text });
        let (service, route) = (Word::plain(&row.service), route(row));
        let (label, method) = (or_dash(&row.label), or_dash(&row.method));
        [
            service, route, label, method, rate, failing, p50, p99, codes,
        ]
    });
    let footer = footer(list.routes.len(), list.total_size, &list.coverage, more);
    render(headings, rows, &footer, indent, eye)
}

/// Renders a table and its footer. An indented table belongs to a page about one backend or
/// service, so it omits the first column, which would repeat that name.
fn render<const N: usize>(
    headings: [&str; N],
    rows: impl ExactSizeIterator<Item = [Word; N]>,
    footer: &[Word],
    indent: &str,
    eye: Eye,
) -> String {
    let mut out = String::new();
    if rows.len() > 0 {
        let omitted = usize::from(!indent.is_empty());
        let mut table = Table::new(&headings[omitted..]);
        for row in rows {
            table.row(row.into_iter().skip(omitted));
        }
        table.write(&mut out, indent, eye.colour);
    }
    for line in footer {
        out += indent;
        line.write(&mut out, 0, eye.colour);
        out += "\n";
    }
    match eye.width {
        Some(width) => wrap::text(&out, width, eye.colour),
        None => out,
    }
}

fn footer(shown: usize, total: u32, coverage: &Option<Coverage>, more: &str) -> Vec<Word> {
    let coverage = coverage.clone().unwrap_or_default();
    let window = words::wire_duration(coverage.window);
    let text = match (total as usize).saturating_sub(shown) {
        _ if shown == 0 => "Nothing matches.".to_owned(),
        0 => format!("The statistics cover the last {window}."),
        _ => format!("The statistics cover the last {window}. Showing {shown} of {total}: {more}."),
    };
    let warning = Some(coverage.warning).filter(|warning| !warning.is_empty());
    let warning = warning.map(|warning| Word::new(warning, Tone::Warn));
    let lines = [Word::new(text, Tone::Faint)].into_iter();
    lines.chain(warning).collect()
}

/// Returns the cells for the rate, the failures and the two latencies.
fn figures(statistics: Option<&RequestStatistics>) -> [Word; 4] {
    let Some(of) = statistics else {
        return [(); 4].map(|()| Word::new("-", Tone::Faint));
    };
    let rate = match of.requests_per_second {
        rate if rate > 0.0 && rate < 0.1 => "<0.1".to_owned(),
        rate => words::rate(rate),
    };
    [
        rate.into(),
        backends::failure_rate(Some(of.failure_rate)),
        words::wire_duration(of.latency_p50).into(),
        words::wire_duration(of.latency_p99).into(),
    ]
}

fn state(state: State) -> Word {
    let tone = match state {
        State::Active => Tone::Good,
        State::Failing | State::Ejected | State::Unhealthy => Tone::Bad,
        State::Returning | State::Drained => Tone::Warn,
        _ => Tone::Faint,
    };
    let name = state.as_str_name().trim_start_matches("ENDPOINT_STATE_");
    Word::new(name.to_ascii_lowercase(), tone)
}

/// Returns the reason for an endpoint's state, or else what is unusual about its responses.
fn note(row: &EndpointRow, eye: Eye) -> Word {
    let mut parts = Vec::new();
    if !row.detail.is_empty() {
        let since = row.state_time.map(|at| words::ago(Some(at), eye.now));
        let since = since
            .map(|since| format!("for {since} "))
            .unwrap_or_default();
        parts.push(since + &row.detail);
    } else if let Some(of) = &row.statistics {
        if of.failures > 0 || of.client_errors > 0 {
            parts.push(codes(of).text().to_owned());
        }
        if of.slow > 0 {
            parts.push(format!("{} of {} slow", of.slow, of.requests));
        }
    }
    if !row.endpoint.is_empty() && !row.endpoint.ends_with(&row.address) {
        parts.push(format!("address of {}", row.endpoint));
    }
    parts.join("; ").into()
}

/// Lists the most frequent status codes with their shares, as in `200 (95%), 404 (5%)`.
fn codes(of: &RequestStatistics) -> Word {
    let all = f64::from(of.requests.max(1));
    let shares = of.statuses.iter().take(CODES).map(|one| {
        let share = words::percent(f64::from(one.count) / all);
        format!("{} ({share})", one.code)
    });
    let more = (of.statuses.len() > CODES).then(|| "…".to_owned());
    let tone = if f64::from(of.client_errors) / all >= 0.5 {
        Tone::Warn
    } else {
        Tone::Plain
    };
    Word::new(Vec::from_iter(shares.chain(more)).join(", "), tone)
}

fn route(row: &RouteRow) -> Word {
    match row.route.chars().count() {
        0 => Word::new("(no route)", Tone::Faint),
        1..=ROUTE_WIDTH => Word::plain(&row.route),
        _ => Word::plain(format_args!("{:.1$}…", row.route, ROUTE_WIDTH - 1)),
    }
}
