//! Tests the listing of a service that the dashboard shows to viewers.

use fleet_config::{ServiceListing, model::Fleet, secrets::Sight};

const FILE: &str = "pops: {p: {region_order: [r]}}
defaults:
  health_check: {path: /up, headers: {x-probe: s3cret}}
services:
  pay:
    request_headers: {set: {x-a: s3cret}}
    routes:
      - {path_prefix: /, headers: {x-api-key: s3cret1, x-plan: gold}, query: {token: s3cret}}
      - {path_prefix: /, headers: {x-api-key: s3cret2, x-plan: gold}, query: {token: s3cret}}
      - {path: /b, request_headers: {add: {x-b: s3cret}}}
    breaker: {mode: SHADOW}
    backends:
      r: {endpoints: ['http://a:1'], request_headers: {set: {x-c: s3cret}}}
";

#[test]
fn a_listing_has_every_route_and_setting_but_no_secret() {
    let fleet = Fleet::parse_lenient(FILE, "fleet.yaml").unwrap();
    let listing = ServiceListing::of(fleet.service("pay"), &Sight::All);
    let text = format!("{listing:?}");
    assert!(!text.contains("s3cret"), "{text}");
    for part in [
        "x-probe",
        "set.x-a",
        "add.x-b",
        "set.x-c",
        "query token",
        "gold",
    ] {
        assert!(text.contains(part), "{part} in {text}");
    }
    assert_eq!(listing.routes.len(), 3);
    assert!(
        listing
            .configured
            .iter()
            .any(|(key, _)| key == "breaker.mode")
    );
    assert!(
        listing
            .defaults
            .iter()
            .any(|(key, _)| key == "timeouts.connect")
    );
}
