//! Tests that `rampctl validate --strict` fails on common slips, and says what to do.

use crate::{file_with, path, rampctl};

const FLEET: &str = "pops: {p: {region_order: [r]}}
services:
  s:
    routes: [{path: /}]
    backends: {r: {endpoints: ['http://a']}}
";

#[tokio::test]
async fn an_unsafe_empty_key_is_an_error_and_other_slips_are_warnings() {
    let fleet = |more: &str| format!("{FLEET}{more}\n");
    let team = FLEET.replace("pops: {p: {region_order: [r]}}", "owner: a");
    #[rustfmt::skip]
    let slips = [
        (fleet("    breaker:\n      mode:"), 5, ":7: services.s.breaker.mode: has no value: write ENFORCE, SHADOW"),
        (fleet("rollout:\n  required:"), 5, ":7: rollout.required: has no value: write true or false"),
        (team + "    access:\n", 5, ":6: services.s.access: has no value"),
        ("rejection_status:\n".to_owned(), 5, ":1: rejection_status: has no value: write 429 or 503"),
        (fleet("    limits:\n      max_queue:"), 6, "max_queue: has no value and is ignored"),
        (fleet("    breaker: {failure_statuses: [404]}"), 6, "a client can provoke 404"),
        (fleet("    fallback: {harmless_headers: [x-api-key]}"), 6, "seems to identify a user"),
        (FLEET.replace("path: /", "path: /, headers: {x-service: $proxy_host}"), 6, "matched literally"),
        (fleet("owners: {a: {envoy_clusters: ['*-pay']}}"), 6, "only at the end"),
    ];
    for (text, code, expected) in slips {
        let file = file_with(&text);
        let arguments = ["validate", "--strict", path(&file)];
        let outcome = rampctl(([127, 0, 0, 1], 1).into(), &arguments).await;
        let said = format!("{}{}", outcome.notes, outcome.message());
        assert!(
            outcome.exit_code() == code && said.contains(expected),
            "{text}: {said}"
        );
    }
}

#[tokio::test]
async fn one_note_names_the_services_whose_writes_would_wait_and_fails_nothing() {
    let service = |(name, failover): &(&str, &str)| {
        format!(
            "  {name}:
    routes: [{{path: /{name}}}]
    failover: {{{failover}}}
    backends: {{r: {{endpoints: ['http://r']}}, q: {{endpoints: ['http://q']}}}}\n"
        )
    };
    let services = [
        ("a", "interchangeable: true"),
        ("b", "role_check: {}"),
        ("c", "primary: q"),
        ("d", "role_check: {}, mode: manual"),
    ];
    for (count, expected) in [
        (2, &[][..]),
        (3, &["writes of c get 503", "`rampctl primary c REGION"]),
        (4, &["writes of c, d get 503", "failover.role_check"]),
    ] {
        let services = String::from_iter(services[..count].iter().map(service));
        let file = file_with(&(FLEET.replace("[r]", "[r, q]") + &services));
        let arguments = ["validate", "--strict", path(&file)];
        let outcome = rampctl(([127, 0, 0, 1], 1).into(), &arguments).await;
        assert_eq!(outcome.exit_code(), 0, "{}", outcome.notes);
        let out = &outcome.out;
        assert_eq!(
            out.matches("note: ").count(),
            expected.len().min(1),
            "{out}"
        );
        assert!(expected.iter().all(|part| out.contains(part)), "{out}");
    }
}
