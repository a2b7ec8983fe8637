//! Parses `--dashboard-link`, which adds links from the dashboard to a team's own dashboards.

use std::str::FromStr;

/// The names of the placeholders, such as `{service}`, that the URL of a `--dashboard-link` may
/// contain.
const PLACEHOLDERS: [&str; 5] = ["service", "region", "backend", "pop", "agent"];

/// A link from Rampmeter's dashboard to an external dashboard. The link is shown wherever the page
/// has a value for every placeholder in the link's URL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Link {
    /// The text of the link.
    pub name: String,
    /// The URL, which may contain placeholders such as `{backend}`.
    pub url: String,
}

impl FromStr for Link {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let example = "for example Grafana=https://grafana.example.com/d/x?var-backend={backend}";
        let (name, url) = text.split_once('=').unwrap_or_default();
        if name.is_empty() || !(url.starts_with("https://") || url.starts_with("http://")) {
            return Err(format!("use NAME=URL, {example}"));
        }
        for placeholder in url.split('{').skip(1) {
            let placeholder = placeholder
                .split_once('}')
                .map(|(placeholder, _)| placeholder);
            if !placeholder.is_some_and(|placeholder| PLACEHOLDERS.contains(&placeholder)) {
                return Err(format!(
                    "the only placeholders allowed in braces are {}, {example}",
                    PLACEHOLDERS.join(", ")
                ));
            }
        }
        Ok(Self {
            name: name.to_owned(),
            url: url.to_owned(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_leads_to_a_web_page_and_names_what_there_is() {
        let link: Link = "Logs=https://logs/?q=a=b&s={service}"
            .parse()
            .expect("valid");
        assert_eq!(
            (&*link.name, &*link.url),
            ("Logs", "https://logs/?q=a=b&s={service}")
        );
        for (text, why) in [
            ("https://grafana", "NAME=URL"),
            ("Grafana", "NAME=URL"),
            ("X=javascript:alert(1)", "NAME=URL"),
            ("X=https://g/{bakcend}", "service, region, backend"),
            ("X=https://g/{backend", "service, region, backend"),
        ] {
            let refused = text.parse::<Link>().expect_err(text);
            assert!(refused.contains(why), "{text}: {refused}");
        }
    }
}
