//! Tests that docs/reference/metrics.md lists the metrics that the programs export. Set
//! `UPDATE_DOCS=1` to regenerate its tables.

use std::{fmt::Write, sync::Arc};

use agent_core::fleet::{control::Control, drive::Shared, local::Identity};
use control_plane::{
    plane::Plane,
    store::{ReplicaId, memory::MemoryStore},
};
use fleet_rules::{AgentId, PopId};
use metrics_export::Families;

const FIRST_TABLE: &str = "## Agent\n";

fn table(title: &str, families: &Families, prefix: &str) -> String {
    let mut text = format!(
        "## {title}\n\nAdd the prefix `{prefix}` to each name in this table.\n\n| Name | Type | Labels | Description |\n|---|---|---|---|\n"
    );
    let mut families: Vec<_> = families.iter().collect();
    families.sort_by_key(|family| &family.name);
    for family in families {
        let Some(name) = family.name.strip_prefix(prefix) else {
            continue;
        };
        let labels = family
            .labels
            .join(", ")
            .replace("service, backend, region, backend_name", "BACKEND");
        writeln!(
            text,
            "| `{name}` | {} | {labels} | {} |",
            family.kind.as_str(),
            family.help
        )
        .expect("a string takes it");
    }
    text
}

#[tokio::test]
async fn the_docs_list_every_metric() {
    let identity = Identity {
        agent: AgentId::new("a").unwrap(),
        pop: PopId::new("p").unwrap(),
    };
    let agent = gateway_agent::admin::metrics::families(&Shared::new(Control::new(identity, 1)));
    let name = ReplicaId::new("r");
    let plane = Plane::new(
        name.clone(),
        Arc::new(MemoryStore::new(name)),
        String::new(),
    );
    let plane = control_plane::api::families::all(&plane);
    let tables = [
        table("Agent", &agent, "rampmeter_agent_"),
        table("Control plane", &plane, "rampmeter_control_"),
        table("Process metrics of both programs", &plane, "process_"),
    ];
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/metrics.md");
    let stored = std::fs::read_to_string(file).unwrap();
    let page = stored.split(FIRST_TABLE).next().unwrap().to_owned() + &tables.join("\n");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(file, &page).unwrap();
    }
    assert!(
        std::fs::read_to_string(file).unwrap() == page,
        "docs/reference/metrics.md is outdated: run this test with UPDATE_DOCS=1"
    );
}
