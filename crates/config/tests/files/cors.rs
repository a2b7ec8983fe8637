//! Tests the parsing of a service's `cors` setting.

use fleet_config::{Cors, model::Fleet, secrets::Sight};

fn fleet(cors: &str) -> Result<Fleet, String> {
    let text = format!(
        "pops: {{p: {{region_order: [r]}}}}
services:
  s:
    routes: [{{path_prefix: /}}]
    backends: {{r: {{endpoints: [\"http://127.0.0.1:80\"]}}}}
    {cors}
"
    );
    Fleet::parse(&text, "fleet.yaml").map_err(|errors| errors.to_string())
}

#[test]
fn origins_are_as_browsers_send_them() {
    let read = fleet("cors: {origins: [\"https://App.example.com:8443\", \"*\"]}").expect("good");
    let expected = Cors {
        origins: vec!["*".to_owned(), "https://app.example.com:8443".to_owned()],
        credentials: false,
        ..Cors::default()
    };
    assert_eq!(read.services["s"].cors, Some(expected));
    let none = fleet("").expect("good");
    assert_eq!(none.services["s"].cors, None);
    assert!(!none.diff(&read, &Sight::All).is_empty());
}

#[test]
fn invalid_origins_are_refused() {
    for (cors, message) in [
        ("cors: {origins: [app.example.com]}", "is not an origin"),
        (
            "cors: {origins: [\"https://a.example/path\"]}",
            "is not an origin",
        ),
        ("cors: {credentials: true}", "origins is missing"),
        (
            "cors: {origins: [\"*\"], credentials: true}",
            "name the origins",
        ),
        ("cors: {origins: []}", "cors.origins"),
    ] {
        let error = fleet(cors).expect_err(cors);
        assert!(error.contains(message), "{error}");
    }
}

#[test]
fn options_that_a_service_inherits_but_does_not_use_are_no_part_of_it() {
    let [put, delete] = ["PUT", "DELETE"].map(|method| {
        let defaults = format!("defaults: {{cors: {{origins: [\"*\"], methods: [{method}]}}}}");
        let read = fleet(&format!("cors: {{answers: own}}\n{defaults}")).expect("good");
        read.services["s"].cors.clone()
    });
    assert_eq!(put, delete);
}
