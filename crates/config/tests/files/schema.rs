//! Checks that the published JSON schemas are those of the keys' declarations. Set `UPDATE_DOCS=1` to regenerate them.

use std::{fs, path::Path};

use fleet_config::Schema;

pub(crate) fn fleet() -> String {
    Schema::default().fleet_file()
}

pub(crate) fn host() -> String {
    Schema::default().host_file()
}

#[test]
fn the_published_schemas_are_up_to_date() {
    for (name, schema) in [("fleet", fleet()), ("host", host())] {
        serde_json::from_str::<serde_json::Value>(&schema).expect(name);
        let file =
            Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../../docs/{name}.schema.json"));
        if std::env::var_os("UPDATE_DOCS").is_some() {
            fs::write(&file, &schema).unwrap();
        }
        assert!(
            fs::read_to_string(file).unwrap() == schema,
            "docs/{name}.schema.json is outdated: run this test with UPDATE_DOCS=1"
        );
    }
}
