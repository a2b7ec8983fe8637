//! Generates the part of the Helm chart's schema that checks `fleet`, from the fleet file's schema.
//!
//! The schema for editors allows only the usual spelling of each value. Helm must accept every file
//! that the parser accepts, so this copy also allows empty values, quoted numbers and keywords in
//! any case.

use std::{fs, path::Path};

use serde_json::{Map, Value, json};

/// Everything from this text to the end of the chart's schema is generated.
const GENERATED: &str = "\n  \"definitions\": {";

const NUMBER: &str = r"^\s*[0-9][0-9.]*([eE][+-]?[0-9]+)?\s*$";
const BOOLEANS: &str = "true|false|yes|no|on|off";

/// Converts a schema to draft 7, which every version of Helm supports, and allows all spellings.
fn for_helm(schema: &Value) -> Value {
    let Some(keywords) = schema.as_object() else {
        return schema.clone();
    };
    if let Some(target) = schema["$ref"].as_str() {
        return json!({"$ref": target.replace("$defs", "definitions")});
    }
    if let Some(words) = schema["enum"].as_array() {
        return any_case(words);
    }
    let mut converted = Map::new();
    for (keyword, value) in keywords {
        let (keyword, value) = match keyword.as_str() {
            "$schema" | "$defs" | "title" | "description" | "examples" => continue,
            "properties" | "patternProperties" => (keyword.as_str(), each(value).into()),
            "oneOf" | "anyOf" => {
                let choices = value.as_array().into_iter().flatten();
                ("anyOf", choices.map(for_helm).collect())
            }
            keyword => (keyword, for_helm(value)),
        };
        converted.insert(keyword.to_owned(), value);
    }
    allow_other_types(&mut converted);
    converted.into()
}

fn each(schemas: &Value) -> Map<String, Value> {
    let named = schemas.as_object().into_iter().flatten();
    named
        .map(|(name, schema)| (name.clone(), for_helm(schema)))
        .collect()
}

fn any_case(words: &[Value]) -> Value {
    let texts = words.iter().filter_map(Value::as_str);
    let mut choices = Vec::from_iter(texts.map(|word| word.replace('_', "[_-]")));
    let mut types = vec!["string", "null"];
    if words.iter().any(Value::is_boolean) {
        choices.push(BOOLEANS.to_owned());
        types.push("boolean");
    }
    json!({"type": types, "pattern": format!("(?i)^({})$", choices.join("|"))})
}

fn allow_other_types(schema: &mut Map<String, Value>) {
    let mut types = match schema.get("type") {
        None => return,
        Some(Value::Array(types)) => types.clone(),
        Some(one) => vec![one.clone()],
    };
    let has = |name: &str| types.contains(&json!(name));
    let as_text = if has("string") {
        None
    } else if has("boolean") {
        Some(format!("(?i)^({BOOLEANS})$"))
    } else {
        (has("integer") || has("number")).then(|| NUMBER.to_owned())
    };
    if !has("null") {
        types.push(json!("null"));
    }
    if let Some(pattern) = as_text {
        types.push(json!("string"));
        schema.insert("pattern".to_owned(), pattern.into());
    }
    schema.insert("type".to_owned(), types.into());
}

#[test]
fn the_charts_schema_has_the_fleet_schema() {
    let mut fleet: Value = serde_json::from_str(&crate::schema::fleet()).unwrap();
    // The chart's `fleet` may be empty, so no section is required.
    fleet.as_object_mut().unwrap().remove("anyOf");
    let mut definitions = each(&fleet["$defs"]);
    definitions.insert("fleet".to_owned(), for_helm(&fleet));

    let file = Path::new(env!("CARGO_MANIFEST_DIR"));
    let file = file.join("../../deploy/helm/rampmeter/values.schema.json");
    let written = fs::read_to_string(&file).unwrap();
    let chart: Value = serde_json::from_str(&written).unwrap();
    assert_eq!(chart["properties"]["fleet"]["$ref"], "#/definitions/fleet");
    if chart["definitions"].as_object() == Some(&definitions) {
        return;
    }
    assert!(
        std::env::var_os("UPDATE_DOCS").is_some(),
        "the chart's values.schema.json does not match docs/fleet.schema.json: run this test with \
         UPDATE_DOCS=1"
    );
    let (by_hand, _) = written.split_once(GENERATED).unwrap();
    let lines = definitions
        .iter()
        .map(|(name, schema)| format!("\n    \"{name}\": {schema}"));
    let lines = Vec::from_iter(lines).join(",");
    fs::write(&file, format!("{by_hand}{GENERATED}{lines}\n  }}\n}}\n")).unwrap();
}
