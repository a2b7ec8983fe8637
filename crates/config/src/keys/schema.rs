//! Generates the JSON schemas of the fleet file and the host file from the declarations of their keys.

use std::collections::BTreeMap;

use super::{Key, Keys, kind::Describe};
use crate::{HostConfig, fleet, owners::KeyClass};

/// The definitions of values that several keys share.
#[rustfmt::skip]
const VALUES: [(&str, &str); 9] = [
    ("name", r#""type": "string", "pattern": "^[A-Za-z0-9._-]{1,63}$""#),
    ("duration", r#""type": "string", "pattern": "^ *([0-9][0-9.]* *(ms|s|m|h) *)+$", "examples": ["250ms", "30s", "5m"]"#),
    ("bytes", r#""oneOf": [{"type": "string", "pattern": "^ *[0-9][0-9.]* *(B|KiB|MiB|GiB) *$", "examples": ["1MiB"]},
        {"type": "integer", "minimum": 0}]"#),
    ("share", r#""oneOf": [{"type": "string", "pattern": "^ *[0-9][0-9.]* *% *$", "examples": ["50%"]},
        {"type": "number", "minimum": 0, "maximum": 1}]"#),
    ("header", r#""type": "string", "pattern": "^[!#$%&'*+.^_`|~0-9A-Za-z-]{1,100}$""#),
    ("key", r#""type": "string", "pattern": "^header:[!#$%&'*+.^_`|~0-9A-Za-z-]{1,100}$", "examples": ["header:x-api-key"]"#),
    ("path", r#""type": "string", "pattern": "^/[^?#*\\\\\\s]*$", "maxLength": 1024"#),
    ("status", r#""oneOf": [{"type": "integer", "minimum": 200, "maximum": 599},
        {"type": "string", "pattern": "^ *[2-5][0-9][0-9] *(- *[2-5][0-9][0-9] *)?$"}]"#),
    ("endpoints", r#""type": "array", "minItems": 1, "maxItems": 1000, "uniqueItems": true,
        "items": {"type": "string", "pattern": "^[Hh][Tt][Tt][Pp][Ss]?://[^/?#@\\s]+/?$"}"#),
];

/// A schema that is being built.
#[derive(Default)]
pub struct Schema {
    definitions: BTreeMap<&'static str, String>,
    /// The name of each key, with its class.
    pub classes: Vec<(&'static str, KeyClass)>,
}

/// The keys of one mapping in a [`Schema`].
pub(crate) struct Table<'s> {
    schema: &'s mut Schema,
    properties: Vec<String>,
    required: Vec<&'static str>,
    keywords: &'static str,
}

impl Table<'_> {
    pub(super) fn add(
        &mut self,
        (name, class, text): Key,
        is_required: bool,
        describe: &Describe<'_>,
    ) {
        let keywords = describe(self.schema);
        self.properties.push(format!(
            r#""{name}": {{"description": {text:?}, {keywords}}}"#
        ));
        self.required.extend(is_required.then_some(name));
        self.schema.classes.push((name, class));
    }
}

impl Keys<'_, '_> {
    /// Replaces the mapping's `type` in the schema with these keywords.
    pub(crate) fn keywords(&mut self, keywords: &'static str) {
        if let Self::Describe(table) = self {
            table.keywords = keywords;
        }
    }
}

impl Schema {
    /// Returns the fleet file's schema as JSON.
    pub fn fleet_file(&mut self) -> String {
        let about = "Describes the fleet file for editors. The control plane makes further checks that a schema cannot \
            express, for example that regions and routes are consistent and that settings do not contradict each other.";
        self.file("fleet", about, &|keys| fleet::keys(&mut (), keys))
    }

    /// Returns the host file's schema as JSON.
    pub fn host_file(&mut self) -> String {
        let about = "Describes the host file for editors. The agent makes further checks that a schema cannot express: \
            that sizes and durations are within their ranges, that no address is listed twice, and that files are readable.";
        self.file("host", about, &|keys| {
            HostConfig::keys(&mut HostConfig::default(), keys);
        })
    }

    fn file(&mut self, name: &str, about: &str, keys: &dyn Fn(&mut Keys<'_, '_>)) -> String {
        let root = self.mapping(keys).replace("\n    ", "\n");
        let definitions = self
            .definitions
            .iter()
            .map(|(name, keywords)| format!("\"{name}\": {{{keywords}}}"));
        let mut definitions = Vec::from_iter(definitions).join(",\n    ");
        for (name, keywords) in VALUES {
            if [&root, &definitions]
                .iter()
                .any(|text| text.contains(&format!("@{name}")))
            {
                definitions += &format!(",\n    \"{name}\": {{{}}}", one_line(keywords));
            }
        }
        let extensions = "Rampmeter ignores top-level keys that start with x-. Use them for your own purposes, such as \
            defining YAML anchors.";
        let text = format!(
            "{{\n  \"$schema\": \"https://json-schema.org/draft/2020-12/schema\",\n  \"title\": \"Rampmeter {name} file\",\n  \
             \"description\": {about:?},\n  \"patternProperties\": {{\"^x-\": {{\"description\": {extensions:?}}}}},{root},\n  \
             \"$defs\": {{\n    {definitions}\n  }}\n}}\n"
        );
        VALUES.iter().fold(text, |text, (name, _)| {
            text.replace(&format!("@{name}"), &reference(name))
        })
    }

    /// Defines a mapping, and returns a reference to it.
    pub(super) fn define(
        &mut self,
        name: &'static str,
        keys: &dyn Fn(&mut Keys<'_, '_>),
    ) -> String {
        let keywords = self.mapping(keys) + "\n    ";
        self.definitions.insert(name, keywords);
        reference(name)
    }

    fn mapping(&mut self, keys: &dyn Fn(&mut Keys<'_, '_>)) -> String {
        let keywords = r#""type": ["object", "null"]"#;
        let mut table = Table {
            schema: self,
            properties: Vec::new(),
            required: Vec::new(),
            keywords,
        };
        keys(&mut Keys::Describe(&mut table));
        let required =
            (!table.required.is_empty()).then(|| format!(", \"required\": {:?}", table.required));
        let properties = Vec::from_iter(table.properties.iter().map(|property| one_line(property)));
        format!(
            "\n      {}, \"additionalProperties\": false{},\n      \"properties\": {{\n        {}\n      }}",
            one_line(table.keywords),
            required.unwrap_or_default(),
            properties.join(",\n        ")
        )
    }
}

fn reference(name: &str) -> String {
    format!(r##""$ref": "#/$defs/{name}""##)
}

fn one_line(text: &str) -> String {
    Vec::from_iter(text.lines().map(str::trim)).join(" ")
}
