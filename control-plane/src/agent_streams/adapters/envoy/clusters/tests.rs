use super::*;

const FLEET: &str = "
pops: {p: {region_order: [east, west, b-east]}}
services:
  pay:
    routes: [{path_prefix: /pay}]
    backends:
      east: {endpoints: ['http://10.0.0.1:80', 'http://10.0.0.9:80'], envoy_clusters: ['outbound|80||pay', pay-west]}
      west: {endpoints: ['http://10.0.0.2:80']}
  shop:
    routes: [{path_prefix: /shop}]
    backends:
      east: {endpoints: ['http://e'], envoy_clusters: [both], envoy_weights: {shop-east: 3, canary: 1}}
      west: {endpoints: ['http://w'], envoy_clusters: [both]}
  a: {routes: [{path_prefix: /a}], backends: {b-east: {endpoints: ['http://10.0.0.9:80']}}}
  a-b: {routes: [{path_prefix: /b}], backends: {east: {endpoints: ['http://ab:80']}}}
";

/// Builds cluster statistics with one successful request for each (priority, locality region,
/// address).
fn cluster(name: &str, endpoints: &[(u32, &str, &str)]) -> ClusterStats {
    let mut stats = ClusterStats {
        cluster_name: name.to_owned(),
        ..Default::default()
    };
    for (priority, region, ip) in endpoints {
        let mut locality = UpstreamLocalityStats::default();
        let mut endpoint = UpstreamEndpointStats::default();
        let address = endpoint
            .address
            .get_or_insert_default()
            .socket_address
            .get_or_insert_default();
        address.address = (*ip).to_owned();
        address.port_value = 80;
        (
            endpoint.total_successful_requests,
            locality.total_successful_requests,
            locality.priority,
        ) = (1, 1, *priority);
        locality.locality.get_or_insert_default().region = (*region).to_owned();
        locality.upstream_endpoint_stats.push(endpoint);
        stats.upstream_locality_stats.push(locality);
    }
    stats
}

/// Returns the backends that the cluster's requests are attributed to, and the backend whose weight
/// the cluster gets.
fn read(name: &str, endpoints: &[(u32, &str, &str)]) -> (String, String) {
    let file = Fleet::parse_lenient(FLEET, "test").unwrap();
    let index = ClusterIndex::of(&file);
    let mut clusters = Clusters::default();
    let (outcomes, _) = clusters.read((&index, &file), &[cluster(name, endpoints)]);
    let counted = Vec::from_iter(
        outcomes
            .iter()
            .map(|(name, counts)| format!("{name}={}", counts.served)),
    );
    let steered = clusters
        .mapped()
        .map(|(_, backend)| backend.to_string())
        .collect();
    assert_eq!(clusters.unmapped().len(), usize::from(counted.is_empty()));
    (counted.join(" "), steered)
}

#[test]
fn a_cluster_maps_by_the_file_then_by_its_name_then_by_address() {
    let unknown = [(0, "", "10.9.9.9")];
    for (name, endpoints, backend) in [
        ("outbound|80||pay", unknown, "pay/east"),
        ("pay-west", unknown, "pay/east"),
        ("pay_west", [(0, "", "10.0.0.1")], "pay/west"),
        ("legacy", [(0, "", "10.0.0.2")], "pay/west"),
    ] {
        assert_eq!(
            read(name, &endpoints),
            (format!("{backend}=1"), backend.to_owned()),
            "{name}"
        );
    }
}

#[test]
fn a_name_or_an_address_of_two_backends_maps_to_none() {
    for (name, ip) in [
        ("a-b-east", "10.9.9.9"),
        ("legacy", "10.0.0.9"),
        ("pay", "10.9.9.9"),
    ] {
        assert_eq!(read(name, &[(0, "", ip)]), Default::default(), "{name}");
    }
}

#[test]
fn lower_priorities_count_for_their_own_regions() {
    for standby in [(1, "west", "10.9.9.9"), (1, "", "10.0.0.2")] {
        let read = read("pay-east", &[(0, "", "10.9.9.8"), standby]);
        assert_eq!(
            read,
            ("pay/east=1 pay/west=1".to_owned(), "pay/east".to_owned())
        );
    }
    assert_eq!(
        read("pay-east", &[(0, "", "10.9.9.8"), (1, "", "10.9.9.9")]).0,
        "pay/east=1"
    );
}

#[test]
fn a_cluster_over_two_regions_counts_and_takes_no_weight() {
    let both = ("pay/east=1 pay/west=1".to_owned(), String::new());
    assert_eq!(
        read("pay", &[(0, "east", "10.9.9.8"), (0, "west", "10.9.9.9")]),
        both
    );
    assert_eq!(
        read("legacy", &[(0, "", "10.0.0.1"), (0, "", "10.0.0.2")]),
        both
    );
}

#[test]
fn clusters_that_an_envoy_no_longer_has_are_forgotten() {
    let file = Fleet::parse_lenient(FLEET, "test").unwrap();
    let index = ClusterIndex::of(&file);
    let mut clusters = Clusters::default();
    let mut changes = |names: &[&str]| {
        clusters
            .read(
                (&index, &file),
                &Vec::from_iter(names.iter().map(|name| cluster(name, &[]))),
            )
            .1
    };
    assert_eq!(
        [
            changes(&["x", "y"]),
            changes(&["x", "y"]),
            changes(&["y", "z", OWN_CLUSTER])
        ],
        [true, false, true]
    );
    assert_eq!(clusters.unmapped(), ["y", "z"]);
}

#[test]
fn localities_decide_in_a_cluster_that_the_file_lists_at_one_region_or_at_both() {
    for name in ["both", "canary"] {
        let read = read(name, &[(0, "east", "10.9.9.8"), (0, "west", "10.9.9.9")]);
        assert_eq!(
            read,
            ("shop/east=1 shop/west=1".to_owned(), String::new()),
            "{name}"
        );
    }
}

#[test]
fn clusters_of_one_backend_share_its_weight_as_the_file_says_or_their_service_gets_none() {
    let file = Fleet::parse_lenient(FLEET, "test").unwrap();
    let index = ClusterIndex::of(&file);
    let mut clusters = Clusters::default();
    let names = [
        "shop-east",
        "canary",
        "shop-west",
        "pay-east",
        "outbound|80||pay",
        "pay_west",
    ];
    clusters.read((&index, &file), &names.map(|name| cluster(name, &[])));
    let steered = clusters.steered(&index);
    let parts = Vec::from_iter(
        steered
            .clusters
            .iter()
            .map(|(name, (_, part))| (name.as_str(), *part)),
    );
    assert_eq!(
        parts,
        [("canary", 0.25), ("shop-east", 0.75), ("shop-west", 1.0)]
    );
    assert!(
        steered
            .unknown
            .keys()
            .map(BackendName::as_str)
            .eq(["pay/east"])
    );
}
