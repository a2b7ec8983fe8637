//! Tests the keys for routes, filters, splits and discovery: their error messages, the hiding of
//! secrets, and the file that older agents get.

use fleet_config::{
    model::Fleet,
    secrets::{self, Sight},
};

fn file(keys: &str) -> String {
    format!(
        "pops: {{p: {{region_order: [r]}}}}
services:
  a: {{backends: &b {{r: {{endpoints: ['http://10.0.0.1']}}}}, {keys}}}
  b: {{backends: *b, routes: [{{hosts: [b.test], path_prefix: /}}]}}
  c: {{backends: *b, routes: [{{hosts: [c.test], path_prefix: /}}], access: {{allow: [10.0.0.0/8]}}}}
"
    )
}

fn errors(routes: &str) -> String {
    let text = file(&format!("routes: [{routes}]"));
    Fleet::parse(&text, "f").expect_err(routes).to_string()
}

#[test]
fn each_mistake_is_named_with_its_cause() {
    let mistakes = [
        "{path: /a, redirect: {path: /b}}, {path: /b, redirect: {path: /a}}",
        "{path_prefix: /, redirect: {path_prefix: /app}}",
        "{path_prefix: /, https_redirect: true, redirect: {scheme: http}}",
        "{path: /, redirect: {host: 'https://a.test', status: 200}}",
        "{path: /, redirect: {host: a.test}, respond: {}}",
        "{path_regex: '/(a{1000}){1000}'}",
        "{path_regex: '/(a'}",
        "{path_regex: '/(a)', path_rewrite: /$2}",
        "{path: /, response_headers: {set: {x-a: \"b\\r\\nx-c: d\"}}}",
        "{path: /, request_headers: {set: {x-a: \"hush\\nhush\"}}}",
        "{path: /, request_headers: {set: {host: a, Content-Length: '1', x-a: b}, remove: [X-A]}}",
        "{path: /, split: {b: 101%}}",
        "{path: /, split: {b: 60%, c: 60%}, access: {allow: [10.0.0.0/8]}}",
        "{path: /, split: {a: 1%, c: 1%, d: 1%}}",
        "{path: /, access: {}}",
        "{path: /, access: {allow: []}}",
        "{path: /, access: {jwt: {issuer: 'http://id.test', audience: a}}}",
        "{path: /, access: {forward_auth: {url: 'http://ana:hush@auth/'}}}",
    ];
    let said =
        mistakes.map(|routes| format!("{routes}\n  {}\n", errors(routes).replace('\n', "\n  ")));
    assert!(
        !said
            .iter()
            .any(|said| said.split_once('\n').unwrap().1.contains("hush")),
        "{said:#?}"
    );
    insta::assert_snapshot!(said.concat());
}

#[test]
fn redirects_that_end_are_no_loop() {
    for routes in [
        "{path_prefix: /, redirect: {host: a.test}}",
        "{path: /, redirect: {path: /app}}, {path_prefix: /app}",
        "{path_prefix: /, redirect: {path_prefix: /app}}, {path_prefix: /app}",
        "{hosts: [old.test], path_prefix: /, redirect: {host: b.test, path_prefix: /old}}",
    ] {
        Fleet::parse(&file(&format!("routes: [{routes}]")), "f").expect(routes);
    }
}

#[test]
fn viewers_and_diffs_get_no_value_of_request_headers() {
    let with = |value: &str| {
        let changes = format!("request_headers: {{set: {{x-a: {value}}}, add: {{x-b: {value}}}}}");
        file(&format!(
            "{changes}, routes: [{{path: /, query: {{token: {value}}}, {changes}}}]"
        ))
    };
    let hidden = secrets::hide_in_file(&with("hush"), &Sight::PUBLIC);
    assert!(
        hidden.contains("x-a") && !hidden.contains("hush"),
        "{hidden}"
    );
    Fleet::parse(&hidden, "f").expect_err("hidden values cannot be applied");
    let [old, new] = ["hush", "hushed"].map(|value| Fleet::parse(&with(value), "f").unwrap());
    let changes = old.diff(&new, &Sight::All).concat();
    assert!(
        changes.contains("x-a") && !changes.contains("hush"),
        "{changes}"
    );
}
