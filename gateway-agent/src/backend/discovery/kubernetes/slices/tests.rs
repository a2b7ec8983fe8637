use fleet_config::model::Fleet;
use serde_json::{Value, json};

use super::*;

fn slice(name: &str, port: u16, pods: &[(&str, Value)]) -> Value {
    let pods = pods
        .iter()
        .map(|(ip, conditions)| json!({"addresses": [ip], "conditions": conditions}));
    json!({
        "metadata": {"name": name, "resourceVersion": "7"},
        "addressType": "IPv4",
        "ports": [{"name": "http", "port": port}, {"name": "dns", "port": 53, "protocol": "UDP"}],
        "endpoints": Vec::from_iter(pods),
    })
}

fn list(items: &[Value]) -> Slices {
    let list = json!({"metadata": {"resourceVersion": "5"}, "items": items});
    Slices::from_list(list.to_string().as_bytes()).unwrap()
}

/// Returns the discovered addresses as text, or the reason why there is no endpoint list.
fn found(slices: &Slices, port: &str) -> String {
    let file = format!(
        "{{pops: {{p: {{region_order: [r]}}}}, services: {{s: {{routes: [{{path: /}}], backends: {{r: \
         {{endpoints: ['http://a'], kubernetes: {{service: n/s, port: {port}}}}}}}}}}}}}"
    );
    let file = Fleet::parse(&file, "f").unwrap();
    match slices.finding(file.service("s").backends["r"].kubernetes.as_ref().unwrap()) {
        Finding::Listed(all) => Vec::from_iter(all.iter().map(|one| one.authority())).join(" "),
        Finding::Unusable(why) | Finding::Unreachable(why) => why,
    }
}

#[test]
fn ready_pods_of_all_slices_are_used_once_each_with_the_port_of_their_slice() {
    let ready = json!({});
    let starting = json!({"ready": false, "serving": false});
    let mut ipv6 = slice("c", 81, &[("fd00::1", ready.clone())]);
    ipv6["addressType"] = "IPv6".into();
    let slices = list(&[
        slice(
            "a",
            81,
            &[("10.0.0.1", ready.clone()), ("10.0.0.2", starting)],
        ),
        slice("b", 82, &[("10.0.0.3", ready.clone())]),
        slice("moved", 81, &[("10.0.0.1", ready)]),
        ipv6.clone(),
    ]);
    assert_eq!(found(&slices, "http"), "10.0.0.1:81 10.0.0.3:82");
    assert_eq!(found(&slices, "null"), "10.0.0.1:81 10.0.0.3:82");
    assert_eq!(found(&slices, "82"), "10.0.0.3:82");
    assert!(found(&slices, "web").ends_with("pods: http 81, http 82"));
    assert_eq!(
        found(&list(&[slice("empty", 81, &[]), ipv6]), "http"),
        "[fd00::1]:81"
    );
}

#[test]
fn a_terminating_pod_is_used_only_while_it_serves_and_no_other_is_ready() {
    let leaving = (
        "10.0.0.1",
        json!({"ready": false, "serving": true, "terminating": true}),
    );
    let gone = (
        "10.0.0.1",
        json!({"ready": false, "serving": false, "terminating": true}),
    );
    let ready = ("10.0.0.2", json!({"ready": true}));
    for (pods, used) in [
        (vec![leaving.clone(), ready], "10.0.0.2:81"),
        (vec![leaving], "10.0.0.1:81"),
        (vec![gone], ""),
    ] {
        assert_eq!(found(&list(&[slice("a", 81, &pods)]), "http"), used);
    }
}

#[test]
fn a_service_without_pods_is_empty_and_one_without_slices_is_not_believed() {
    let empty =
        json!({"metadata": {"name": "a"}, "addressType": "IPv4", "endpoints": null, "ports": null});
    assert_eq!(found(&list(&[empty]), "http"), "");
    assert!(found(&list(&[]), "http").contains("check its name"));
}

#[test]
fn events_change_the_slices_and_the_version_to_watch_from() {
    let mut slices = list(&[slice("a", 81, &[("10.0.0.1", json!({}))])]);
    assert_eq!(slices.version(), "5");
    for (kind, object) in [
        ("ADDED", slice("b", 81, &[("10.0.0.2", json!({}))])),
        ("DELETED", slice("a", 81, &[])),
        ("BOOKMARK", json!({"metadata": {"resourceVersion": "9"}})),
        ("ERROR", json!({"code": 410})),
    ] {
        slices.apply(serde_json::from_value(json!({"type": kind, "object": object})).unwrap());
    }
    assert_eq!(
        (&*found(&slices, "http"), slices.version()),
        ("10.0.0.2:81", "9")
    );
}
