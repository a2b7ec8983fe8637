//! Tests which backends are listed in `/metrics`.

use std::fmt::Write;

use fleet_rules::OutcomeClass;

use super::{Rig, fleet};
use crate::admin::metrics;

#[test]
fn a_page_of_thousands_of_services_has_those_that_are_used() {
    let mut yaml = fleet("");
    for number in 0..1000 {
        let service = format!(
            "  other-{number}: {{routes: [{{path_prefix: /{number}}}], \
             backends: {{us-east: {{endpoints: ['http://127.0.0.1:1']}}}}}}"
        );
        writeln!(yaml, "{service}").expect("written");
    }
    let mut rig = Rig::of(yaml);
    let page = metrics::page(&rig.control);
    assert!(!page.contains("us-east"), "{} bytes", page.len());
    rig.serve(1, OutcomeClass::Success);
    let page = metrics::page(&rig.control);
    assert!(page.contains("backend=\"pay/us-east\""));
    assert!(page.contains("rampmeter_agent_service_demand_total{service=\"pay\""));
    assert!(!page.contains("other-"), "{} bytes", page.len());
    let page = metrics::page_of_all(&rig.control);
    assert!(page.contains("backend=\"other-999/us-east\""));
    assert!(page.contains("rampmeter_agent_service_demand_total{service=\"other-999\""));
}
