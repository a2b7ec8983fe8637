//! Finds the changes that a new version of a file would undo without mentioning them.

use std::collections::{BTreeMap, BTreeSet};

use fleet_rules::ids::ServiceName;

use super::{Shown, fleet, join};
use crate::{model::Fleet, secrets::Sight};

/// A setting's value, and its key as every viewer may read it.
struct Setting {
    shown_key: String,
    value: String,
}

impl Fleet {
    /// Returns the keys that have changed from `base` to this configuration, and that `next` would
    /// change back. If `next` gives a key a third value, its author has made a new decision about it.
    /// Only the services that `is_compared` selects count.
    pub fn undone_by(
        &self,
        base: &Self,
        next: &Self,
        is_compared: impl Fn(&ServiceName) -> bool,
    ) -> Vec<String> {
        let [base, live, next] = [base, self, next].map(|of| settings(of, &is_compared));
        let undone = live.iter().chain(&base).filter(|(key, _)| {
            let [base, live, next] =
                [&base, &live, &next].map(|all| Some(all.get(*key)?.value.as_str()));
            // Other keys imply features, and are compared themselves.
            !key.ends_with(".requires") && is_undone(base, live, next)
        });
        let keys = BTreeSet::from_iter(undone.map(|(_, setting)| setting.shown_key.clone()));
        keys.into_iter().collect()
    }

    /// Returns a text that differs if any setting does, except in the services that `is_compared` does
    /// not select. The text contains secrets.
    pub fn canonical(&self, is_compared: impl Fn(&ServiceName) -> bool) -> String {
        let all = settings(self, is_compared).into_iter();
        all.flat_map(|(key, setting)| [key, ": ".into(), setting.value, "\n".into()])
            .collect()
    }
}

fn settings(of: &Fleet, is_compared: impl Fn(&ServiceName) -> bool) -> BTreeMap<String, Setting> {
    let mut all = BTreeMap::new();
    flatten(
        ("", ""),
        Shown::Branch(fleet(of, &Sight::PUBLIC, &is_compared)),
        &mut all,
    );
    // Of two routes that tie, the earlier one wins.
    let mut add_order = |key: String, items: Vec<String>| {
        let setting = Setting {
            shown_key: format!("the order of {key}"),
            value: items.join(" "),
        };
        all.insert(setting.shown_key.clone(), setting);
    };
    let services = of.route_order.iter().filter(|name| is_compared(name));
    add_order(
        "services".to_owned(),
        services.map(ToString::to_string).collect(),
    );
    for (name, service) in of.services.iter().filter(|(name, _)| is_compared(name)) {
        let regexes = service
            .routes
            .iter()
            .filter(|route| route.regex().is_some());
        let keys = Vec::from_iter(regexes.map(|route| route.key().to_string()));
        if keys.len() > 1 {
            add_order(format!("services.{name}.routes"), keys);
        }
    }
    all
}

/// Adds the settings in `shown` to `all`. A route counts as one key in messages.
fn flatten((key, shown_key): (&str, &str), shown: Shown, all: &mut BTreeMap<String, Setting>) {
    match shown {
        Shown::Branch(parts) => {
            for (name, part) in parts {
                let shown_key = if shown_key.ends_with(']') {
                    shown_key.to_owned()
                } else {
                    join(shown_key, part.title().unwrap_or(&name))
                };
                flatten((&join(key, &name), &shown_key), part, all);
            }
        }
        Shown::Titled(_, shown) => flatten((key, shown_key), *shown, all),
        Shown::Fixed(value) => flatten((key, shown_key), Shown::Leaf(value + " (set)"), all),
        Shown::Leaf(value) | Shown::Secret(value) => {
            let shown_key = shown_key.to_owned();
            all.insert(key.to_owned(), Setting { shown_key, value });
        }
    }
}

/// Returns whether `next` takes back a change of one setting from `base` to `live`. Each item of a list
/// counts by itself.
fn is_undone(base: Option<&str>, live: Option<&str>, next: Option<&str>) -> bool {
    fn items(value: Option<&str>) -> BTreeSet<&str> {
        let list = value.and_then(|value| value.strip_prefix('[')?.strip_suffix(']'));
        list.into_iter()
            .flat_map(|list| list.split(", "))
            .filter(|item| !item.is_empty())
            .collect()
    }
    let [was, is, would] = [base, live, next].map(items);
    let loses_item = next.is_some() && !(&is - &was).is_subset(&would);
    (live != base && next == base) || loses_item || !(&was - &is).is_disjoint(&would)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shop(routes: &str, more: &str) -> Fleet {
        let text = format!(
            "pops: {{p: {{region_order: [r]}}}}
services: {{shop: {{routes: [{{path_prefix: /}}, {routes}], backends: {{r: {{endpoints: ['http://a']}}}}, {more}}}}}"
        );
        Fleet::parse_lenient(&text, "").unwrap()
    }

    #[test]
    fn a_file_undoes_the_changes_that_it_lacks() {
        const RULE: &str = "{path_prefix: /SECRET, access: {allow: [10.0.0.0/8]}}";
        const SLOW: &str = "timeouts: {total: 40s}";
        let deny = |ranges| format!("access: {{deny: [{ranges}]}}");
        let [one, two, other, all] = [
            "1.1.1.1",
            "1.1.1.1, 2.2.2.2",
            "1.1.1.1, 3.3.3.3",
            "1.1.1.1, 2.2.2.2, 3.3.3.3",
        ]
        .map(deny);
        let [ab, ba] = [
            "{path_regex: /a.*}, {path_regex: /.*b}",
            "{path_regex: /.*b}, {path_regex: /a.*}",
        ];
        for (base, live, next, undone) in [
            (
                shop(ab, ""),
                shop(ba, ""),
                shop(ab, SLOW),
                "the order of services.shop.routes",
            ),
            (
                shop("", ""),
                shop(RULE, ""),
                shop("", SLOW),
                "services.shop.routes.[1]",
            ),
            (
                shop("", ""),
                shop(RULE, ""),
                shop("{path: /new}", ""),
                "services.shop.routes.[1]",
            ),
            (
                shop("", ""),
                shop(RULE, ""),
                shop("{path_prefix: /SECRET}", ""),
                "services.shop.routes.[1]",
            ),
            (shop("", ""), shop(RULE, ""), shop(RULE, SLOW), ""),
            (
                shop(RULE, ""),
                shop("", ""),
                shop(RULE, SLOW),
                "services.shop.routes.[1]",
            ),
            (shop(RULE, ""), shop(RULE, ""), shop("", ""), ""),
            (
                shop("", &one),
                shop("", &two),
                shop("", &other),
                "services.shop.access.deny",
            ),
            (
                shop("", &two),
                shop("", &one),
                shop("", &all),
                "services.shop.access.deny",
            ),
            (shop("", &one), shop("", &two), shop("", &all), ""),
            (
                shop("", ""),
                shop("", SLOW),
                shop("", "timeouts: {total: 50s}"),
                "",
            ),
        ] {
            assert_eq!(live.undone_by(&base, &next, |_| true).join(" "), undone);
        }
    }
}
