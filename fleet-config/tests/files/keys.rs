//! Checks that the reference page of configuration keys matches the JSON schemas of the fleet file
//! and the host file. Run `UPDATE_DOCS=1 cargo test -p fleet-config keys::` to regenerate the page.

use std::{fmt::Write as _, fs, path::Path};

use indexmap::IndexMap;
use serde::Deserialize;
use serde_json::Value;

const INTRODUCTION: &str = "\
# Every key

This page lists the keys of the fleet file, which the control plane reads, and of the host file, which an agent may have
(`--host-config`). It is made from [fleet.schema.json](fleet.schema.json) and [host.schema.json](host.schema.json), which
editors can use; `rampctl validate FILE` checks everything. Keys in **bold** are required. A duration is written `250ms`,
`30s` or `5m`, a share `50%` or `0.5`, a size `1MiB` or a number of bytes.
";

/// The parts of a JSON schema that the reference page shows.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Schema {
    description: String,
    properties: IndexMap<String, Schema>,
    required: Vec<String>,
    #[serde(rename = "$defs")]
    defs: IndexMap<String, Schema>,
    #[serde(rename = "$ref")]
    reference: String,
    #[serde(rename = "type")]
    kind: Value,
    #[serde(rename = "enum")]
    one_of: Vec<Value>,
    items: Option<Box<Schema>>,
    #[serde(rename = "additionalProperties")]
    named: Named,
    minimum: Option<f64>,
    maximum: Option<f64>,
}

/// The `additionalProperties` of a schema, which describes values under user-chosen keys.
#[derive(Debug, Deserialize)]
#[serde(untagged)]
enum Named {
    Any(bool),
    Of(Box<Schema>),
}

impl Default for Named {
    fn default() -> Self {
        Self::Any(true)
    }
}

impl Schema {
    fn read(text: &str) -> Self {
        serde_json::from_str(text).expect("the schema is JSON")
    }

    /// Returns the schema that `$ref` points to, or this schema if it has no reference.
    fn resolved<'a>(&'a self, root: &'a Self) -> &'a Self {
        let name = self.reference.strip_prefix("#/$defs/");
        name.map_or(self, |name| &root.defs[name])
    }

    /// Describes the allowed values in a few words.
    fn values(&self, root: &Self) -> String {
        let of = self.resolved(root);
        if let Some(items) = &of.items {
            return format!("list of {}", items.values(root));
        }
        if !of.one_of.is_empty() {
            let words = of
                .one_of
                .iter()
                .map(|word| word.to_string().replace('"', ""));
            return Vec::from_iter(words).join(", ");
        }
        match self.reference.rsplit('/').next() {
            Some(word @ ("duration" | "share" | "status" | "path" | "name")) => {
                return word.to_owned();
            }
            Some("bytes") => return "size".to_owned(),
            Some("header") => return "header name".to_owned(),
            Some("key") => return "`header:NAME`".to_owned(),
            _ => {}
        }
        let kind = match &of.kind {
            Value::String(kind) => kind.as_str(),
            Value::Array(kinds) => kinds[0].as_str().unwrap_or_default(),
            _ => return "a value or a list".to_owned(),
        };
        match (kind, of.minimum, of.maximum) {
            ("object", ..) => "section".to_owned(),
            ("boolean", ..) => "true, false".to_owned(),
            ("string", ..) => "text".to_owned(),
            (_, Some(least), Some(most)) => format!("{least} to {most}"),
            _ => "number".to_owned(),
        }
    }
}

/// Appends a table for `schema`, which is at the key `path`, and for each nested section that has
/// no table yet.
fn tables(page: &mut String, root: &Schema, schema: &Schema, path: &str, shown: &mut Vec<String>) {
    if !schema.properties.is_empty() {
        let title = if path.is_empty() { "The file" } else { path };
        let title = if path.is_empty() {
            title.to_owned()
        } else {
            format!("`{title}`")
        };
        write!(
            page,
            "\n### {title}\n\n| key | values | what |\n|---|---|---|\n"
        )
        .expect("a String");
        for (key, of) in &schema.properties {
            let text = match of.description.as_str() {
                "" => &of.resolved(root).description,
                own => own,
            };
            let bold = if schema.required.contains(key) {
                "**"
            } else {
                ""
            };
            let (values, text) = (of.values(root), text.replace('|', "\\|"));
            writeln!(page, "| {bold}`{key}`{bold} | {values} | {text} |").expect("a String");
        }
    }
    for (key, of) in &schema.properties {
        // Skip `defaults`, because its keys are the same as a service's.
        if key == "defaults" {
            continue;
        }
        let path = if path.is_empty() {
            key.clone()
        } else {
            format!("{path}.{key}")
        };
        let (below, path) = match (&of.resolved(root).items, &of.resolved(root).named) {
            (Some(items), _) => (&**items, format!("{path}[]")),
            (None, Named::Of(named)) => (&**named, format!("{path}.NAME")),
            (None, Named::Any(true | false)) => (of, path),
        };
        if !below.reference.is_empty() && !shown.contains(&below.reference) {
            shown.push(below.reference.clone());
            tables(page, root, below.resolved(root), &path, shown);
        }
    }
}

#[test]
fn the_page_of_keys_is_as_the_schemas_are() {
    let mut page = INTRODUCTION.to_owned();
    for (title, schema) in [
        (
            "Fleet file",
            include_str!("../../../docs/fleet.schema.json"),
        ),
        ("Host file", include_str!("../../../docs/host.schema.json")),
    ] {
        let schema = Schema::read(schema);
        write!(page, "\n## {title}\n").expect("a String");
        tables(&mut page, &schema, &schema, "", &mut Vec::new());
    }
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference/keys.md");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        fs::write(&file, &page).expect("docs/ can be written");
    }
    let written = fs::read_to_string(&file).unwrap_or_default();
    assert!(
        written == page,
        "docs/reference/keys.md is not as the schemas: UPDATE_DOCS=1 writes it"
    );
}
