//! Alerts link to docs/guides/runbook.md as a page that Prometheus serves. `UPDATE_DOCS=1` writes that page.

use pulldown_cmark::{Event, Parser, Tag, html::push_html};

const RUNBOOK: &str = include_str!("../../../docs/guides/runbook.md");
const RULES: &str = include_str!("../../../deploy/prometheus/rules.yml");
const PAGE: &str = "/consoles/rampmeter-runbook.html";

const HEAD: &str = r#"<!doctype html>
<!-- Made from docs/guides/runbook.md by `UPDATE_DOCS=1 tests/run.sh --test e2e runbook::`. -->
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width">
<title>Rampmeter runbook</title>
<style>
:root { color-scheme: light dark; font: 16px/1.5 system-ui, sans-serif; }
body { max-width: 56rem; margin: auto; padding: 1rem; overflow-wrap: anywhere; }
pre { padding: .75rem; overflow-x: auto; background: #8882; }
h2:target, p:has(a:target) + h2 { padding-left: .5rem; border-left: .3rem solid #e8710a; }
</style>
"#;

fn page() -> String {
    let mut events: Vec<_> = Parser::new(RUNBOOK).collect();
    for at in 0..events.len() {
        let [this, Event::Text(title), ..] = &mut events[at..] else {
            continue;
        };
        if let Event::Start(Tag::Heading { id, .. }) = this {
            *id = Some(title.to_lowercase().replace(' ', "-").into());
        }
    }
    let mut page = HEAD.to_owned();
    push_html(&mut page, events.into_iter());
    page
}

#[test]
fn the_page_is_the_runbook() {
    let file = format!("{}/../deploy/prometheus{PAGE}", env!("CARGO_MANIFEST_DIR"));
    let page = page();
    assert!(!page.contains("{{"), "Prometheus reads it as a template");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(&file, &page).expect("the page is written");
    }
    let stored = std::fs::read_to_string(&file).expect("the page");
    assert!(stored == page, "it is outdated: run with UPDATE_DOCS=1");
}

#[test]
fn each_alert_links_to_the_section_that_names_it() {
    let page = page();
    let alerts: Vec<_> = RULES.split("- alert: ").skip(1).collect();
    assert!(!alerts.is_empty());
    for alert in alerts {
        let name = alert.lines().next().expect("a name");
        let anchor = between(alert, &format!("{PAGE}#"), "\"");
        // Released alerts link to these anchors, so a renamed heading keeps its old one in an
        // `<a id>` just before it.
        let (_, from_anchor) = page
            .split_once(&format!(" id=\"{anchor}\">"))
            .unwrap_or_else(|| panic!("#{anchor} is missing"));
        let section = between(from_anchor, "</h2>", "<h2");
        assert!(section.contains(name), "#{anchor} does not name {name}");
    }
}

/// From the end of `from` to `to`, or to the end of the text.
fn between<'a>(text: &'a str, from: &str, to: &str) -> &'a str {
    let (_, rest) = text
        .split_once(from)
        .unwrap_or_else(|| panic!("{from} is missing"));
    rest.split_once(to).map_or(rest, |(part, _)| part)
}
