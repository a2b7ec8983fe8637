//! Renders the report on SHADOW mode: the totals, one row for each service, and the incidents.

use std::fmt::Write;

use fleet_rules::text::{escape, whole};
use rampmeter_api::v1::{GetShadowReportResponse, ShadowEstimate, ShadowIncident};

use super::Eye;
use crate::{style::Word, table::Table, words, wrap};

const OLDER_REPLICA: &str = "This control plane is too old to list incidents. Its estimates leave \
    out the concurrency limit, and count requests that timed out in an overload as served.";

pub(crate) fn report(report: &GetShadowReportResponse, eye: Eye) -> String {
    let summary = escape(&report.summary);
    if report.services.is_empty() {
        return format!("{summary}\n");
    }
    let wrapped = |text: String| match eye.width {
        Some(width) => wrap::text(&text, width, eye.colour),
        None => text,
    };
    let mut head = String::new();
    if report.start_time.is_some() {
        let _ = writeln!(head, "Since {}", time(report.start_time));
        head += &findings(&report.measured, &format!("{summary}."));
    } else {
        let _ = writeln!(head, "{summary}.\n{OLDER_REPLICA}");
    }
    let mut rest = String::new();
    if report.start_time.is_some() {
        rest += "The first three figures are estimated, and the others are measured.\n";
    }
    for one in &report.incidents {
        rest += &incident(one);
    }
    if !report.notes.is_empty() {
        rest += "\nAbout the estimates\n";
    }
    for note in &report.notes {
        let _ = writeln!(rest, "  {}", escape(note));
    }
    format!(
        "{}\n{}{}",
        wrapped(head),
        services(&report.services, eye),
        wrapped(rest)
    )
}

fn services(services: &[ShadowEstimate], eye: Eye) -> String {
    let mut table = Table::new(&[
        "SERVICE",
        "SAVED",
        "REJECTED",
        "REJECTED BUT SERVED IN SHADOW",
        "REQUESTS",
        "UNSERVED",
        "INCIDENTS",
        "OBSERVED",
    ]);
    for one in services {
        let measured = |count: Option<f64>| Word::plain(count.map_or("-".to_owned(), whole));
        table.row([
            Word::plain(&one.service),
            whole(one.saved).into(),
            whole(one.refused).into(),
            whole(one.harmed).into(),
            measured(one.outcomes.map(|of| of.requests)),
            measured(one.outcomes.map(|of| of.requests - of.served)),
            measured(one.outcomes.map(|_| one.incidents.into())),
            words::wire_duration(one.observed).into(),
        ]);
    }
    table.render(eye.colour)
}

fn incident(incident: &ShadowIncident) -> String {
    format!(
        "\n{}, for {}{}: {}\n{}",
        time(incident.start_time),
        words::wire_duration(incident.duration),
        if incident.ongoing { " so far" } else { "" },
        escape(&incident.summary),
        findings(&incident.measured, &incident.estimated)
    )
}

fn findings(measured: &str, estimated: &str) -> String {
    let mut table = Table::plain();
    for (label, text) in [("Measured", measured), ("Estimated", estimated)] {
        if !text.is_empty() {
            table.row([Word::plain(label), Word::plain(text)]);
        }
    }
    let mut out = String::new();
    table.write(&mut out, "  ", false);
    out
}

/// Formats a time to the second, as in `2026-11-23 14:02:11 UTC`.
fn time(at: Option<prost_types::Timestamp>) -> String {
    words::utc(at, "%F %T") + " UTC"
}

#[cfg(test)]
mod tests {
    use rampmeter_api::v1::ShadowOutcomes;

    use super::*;
    use crate::view::tests::{eye, lasting};

    /// Returns the fields that released control planes send.
    fn older() -> GetShadowReportResponse {
        let cart = ShadowEstimate {
            service: "cart".to_owned(),
            saved: 1500.0,
            refused: 190.0,
            harmed: 3.0,
            ..Default::default()
        };
        GetShadowReportResponse {
            summary: "ENFORCE mode would have saved 1,500 requests".to_owned(),
            services: vec![cart],
            ..Default::default()
        }
    }

    #[test]
    fn measurements_and_estimates_are_labelled() {
        let at = |seconds| Some(prost_types::Timestamp { seconds, nanos: 0 });
        let mut outcomes = ShadowOutcomes::default();
        (outcomes.requests, outcomes.served) = (9000.0, 7200.0);
        let mut overload = ShadowIncident::default();
        (overload.start_time, overload.duration) = (at(3725), lasting(47_000));
        overload.ongoing = true;
        overload.summary = "cart/east was overloaded".to_owned();
        overload.measured = "Many went unserved.".to_owned();
        overload.estimated = "A limit would have helped.".to_owned();
        let mut response = older();
        response.services[0].outcomes = Some(outcomes);
        response.services[0].observed = lasting(7_200_000);
        response.services[0].incidents = 1;
        response.start_time = at(0);
        response.measured = "Some went unserved.".to_owned();
        response.incidents = vec![overload];
        response.notes = vec!["Failover is assumed to work.".to_owned()];
        let expected = "\
Since 1970-01-01 00:00:00 UTC
  Measured   Some went unserved.
  Estimated  ENFORCE mode would have saved 1,500 requests.

SERVICE  SAVED  REJECTED  REJECTED BUT SERVED IN SHADOW  REQUESTS  UNSERVED  INCIDENTS  OBSERVED
cart     1,500  190       3                              9,000     1,800     1          2h
The first three figures are estimated, and the others are measured.

1970-01-01 01:02:05 UTC, for 47s so far: cart/east was overloaded
  Measured   Many went unserved.
  Estimated  A limit would have helped.

About the estimates
  Failover is assumed to work.
";
        assert_eq!(
            report(
                &response,
                Eye {
                    width: None,
                    ..eye()
                }
            ),
            expected
        );
    }

    #[test]
    fn an_older_control_planes_figures_come_with_a_warning() {
        let text = report(
            &older(),
            Eye {
                width: None,
                ..eye()
            },
        );
        assert!(text.contains(OLDER_REPLICA), "{text}");
        let row = Vec::from_iter(text.lines().last().unwrap().split_whitespace());
        assert_eq!(row, ["cart", "1,500", "190", "3", "-", "-", "-", "-"]);
    }
}
