//! Checks that the reference page of configuration keys matches the JSON schemas of the fleet file
//! and the host file. Run `UPDATE_DOCS=1 cargo test -p fleet-config keys::` to regenerate the page.

use std::{fmt::Write as _, fs, path::Path};

use indexmap::IndexMap;
use serde::Deserialize;
use serde_json::Value;

const INTRODUCTION: &str = "\
# Configuration keys

This page lists every key of Rampmeter's two configuration files. Use it to look up a key's meaning, allowed values and
default. The [fleet file](#fleet-file) is read by the control plane and applies to all agents. The optional
[host file](#host-file) configures one agent's machine, and is passed to the agent with `--host-config`. For an
introduction, read the [guide to the fleet file](../guides/fleet-file.md). The [glossary](glossary.md) defines the terms.

Each heading is the path of a section in the file. `NAME` stands for a name that you choose, and `[]` for an item of a
list. Keys in **bold** are required. A section that is allowed in several places, such as `access`, has only one table.

Write a duration as `250ms`, `30s` or `5m`, a share as `50%` or `0.5`, and a size as `1MiB` or a number of bytes.

This page is generated from the JSON schemas of the [fleet file](../fleet.schema.json) and the
[host file](../host.schema.json), which editors can use for completion and basic checks. To check a file completely, run
`rampctl validate FILE`.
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
            ("string", ..) => "string".to_owned(),
            (_, Some(least), Some(most)) => format!("{least} to {most}"),
            _ => "number".to_owned(),
        }
    }
}

/// Turns the paths of manual pages in a description, such as `docs/guides/teams.md`, into links
/// that work from `docs/reference/`. Each link's text is the title of its page.
fn with_links(description: &str) -> String {
    let words = description.split(' ').map(|word| {
        let path = word.trim_end_matches(['.', ',']);
        let Some(page) = path.strip_prefix("docs/") else {
            return word.to_owned();
        };
        let file = Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("../..")
            .join(path);
        let text = fs::read_to_string(file).expect(path);
        let title = text.lines().next().unwrap_or_default();
        let title = title.trim_start_matches("# ");
        format!("[{title}](../{page}){}", &word[path.len()..])
    });
    Vec::from_iter(words).join(" ")
}

/// Appends a table for `schema`, which is at the key `path`, and for each nested section that has
/// no table yet.
fn tables(page: &mut String, root: &Schema, schema: &Schema, path: &str, shown: &mut Vec<String>) {
    if !schema.properties.is_empty() {
        let title = if path.is_empty() {
            "Top-level keys".to_owned()
        } else {
            format!("`{path}`")
        };
        write!(
            page,
            "\n### {title}\n\n| Key | Values | Description |\n|---|---|---|\n"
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
            let values = of.values(root);
            let text = with_links(text).replace('|', "\\|");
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
        ("Fleet file", crate::schema::fleet()),
        ("Host file", crate::schema::host()),
    ] {
        let schema = Schema::read(&schema);
        write!(page, "\n## {title}\n").expect("a String");
        tables(&mut page, &schema, &schema, "", &mut Vec::new());
    }
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/keys.md");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        fs::write(&file, &page).expect("docs/ can be written");
    }
    let written = fs::read_to_string(&file).unwrap_or_default();
    assert!(
        written == page,
        "docs/reference/keys.md does not match the schemas: run this test with UPDATE_DOCS=1"
    );
}
