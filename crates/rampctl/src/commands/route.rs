//! Implements `rampctl route`, which shows the route, filters, service and regions that a request
//! would use. It runs the same router as the agents, so that the results agree.

use fleet_config::{
    Location, PathMatcher, RouteRequest, Router, SERVICE_HEADER, Scheme,
    files::Files,
    model::{Fleet, RouteEntry},
    paths,
};
use fleet_rules::text::escape_json;
use rampmeter_api::v1::{GetConfigRequest, GetServiceRequest};
use serde_json::{Map, Value, json};
use tonic::codegen::http::Uri;

use super::{Io, config::read_files};
use crate::{
    cli::{Output, Route},
    client::Client,
    failure::Failure,
    style::Word,
    table::Table,
};

/// The HTTP request that the user described on the command line of `rampctl route`.
struct Request {
    method: String,
    scheme: Scheme,
    uri: Uri,
    headers: Vec<(String, String)>,
}

/// What an agent would do with the user's request: the matching service, route and filters, and
/// where the request would go.
#[derive(Default)]
struct Found {
    service: String,
    route: String,
    filters: Vec<(String, String)>,
    /// A description of the response that the agent would send itself, such as a redirect, or
    /// `None` if the request would be forwarded to a backend.
    answer: Option<String>,
    /// The path that the backend would receive, if the request would be forwarded.
    path: Option<String>,
    /// For each POP, the service's regions in the order in which that POP prefers them. Empty if
    /// the request would not be forwarded.
    regions: Vec<(String, Vec<String>)>,
    /// The control plane's summary of where the service's traffic currently goes.
    now: Option<String>,
}

/// Works out how agents would route the request described in `route`, and prints the result. Uses
/// the control plane's active configuration, or the file from `--file` if `client` is `None`.
pub(super) async fn run(
    client: Option<&Client>,
    output: Output,
    io: &mut Io<'_>,
    route: Route,
) -> Result<(), Failure> {
    let request = Request::read(&route).map_err(Failure::Refused)?;
    let file = match (client, &route.file) {
        (Some(client), _) => {
            let asked = client.request(GetConfigRequest::default());
            let found = client.answer(client.operator().get_config(asked).await)?;
            Fleet::parse_lenient(&found.yaml, &format!("revision {}", found.revision))
        }
        (None, path) => {
            let path = path.clone().unwrap_or_default();
            Files::parse(&read_files(&path)?).and_then(Files::check)
        }
    };
    let file = file.map_err(|errors| Failure::Refused(format!("the file is invalid\n{errors}")))?;
    let host = request
        .uri
        .host()
        .unwrap_or_default()
        .trim_end_matches('.')
        .to_lowercase();
    let is_hidden = |entry: fleet_config::model::RouteEntry<'_>| {
        let values = entry.route.headers.iter().chain(&entry.route.query);
        let mut texts = values
            .map(|(_, value)| value.as_str())
            .chain([entry.route.path.as_str()]);
        let hosts = &entry.route.hosts;
        let has_host = hosts.is_empty() || hosts.iter().any(|own| own.matches(&host));
        has_host && texts.any(fleet_config::secrets::is_placeholder)
    };
    if file.routes().any(is_hidden) {
        let why = "some routes are hidden from you, and could match this request: use an admin's \
             token, or --file with your own copy";
        return Err(Failure::Refused(why.to_owned()));
    }
    if let Some(pop) = route
        .pop
        .as_ref()
        .filter(|pop| !file.pops.contains_key(pop.as_str()))
    {
        let known = Vec::from_iter(file.pops.keys().map(|pop| pop.as_str())).join(", ");
        return Err(Failure::NotFound(format!(
            "unknown POP {pop:?}: the fleet file defines {known}"
        )));
    }
    let mut found = find(&file, &request, &route)?;
    if let Some(client) = client.filter(|_| found.answer.is_none()) {
        let name = found.service.clone();
        let service = client
            .fleet()
            .get_service(client.request(GetServiceRequest { name }))
            .await;
        found.now = Some(client.answer(service)?.summary);
    }
    match output {
        Output::Table => io.print(&found.table(io.colour)),
        Output::Json => io.print(&escape_json(&format!("{:#}\n", found.json()))),
    }
}

impl Request {
    fn read(route: &Route) -> Result<Self, String> {
        let (method, url) = match Vec::from_iter(
            route
                .request
                .iter()
                .flat_map(|words| words.split_whitespace()),
        )[..]
        {
            [url] => ("GET", url),
            [method, url] => (method, url),
            _ => ("", ""),
        };
        let wrong = || {
            "the request must be a method and a URL, such as 'GET https://shop.example.com/cart'"
                .to_owned()
        };
        let uri: Uri = url.parse().map_err(|_| wrong())?;
        let scheme = match uri.scheme_str() {
            Some("http") => Scheme::Http,
            Some("https") => Scheme::Https,
            _ => return Err(wrong()),
        };
        let headers = route.headers.iter().map(|field| {
            let (name, value) = field
                .split_once(':')
                .ok_or("--header must have the form 'NAME: VALUE'")?;
            Ok::<_, String>((name.trim().to_ascii_lowercase(), value.trim().to_owned()))
        });
        Ok(Self {
            method: method.to_ascii_uppercase(),
            scheme,
            uri,
            headers: headers.collect::<Result<_, _>>()?,
        })
    }
}

fn find(file: &Fleet, request: &Request, asked: &Route) -> Result<Found, Failure> {
    let uri = &request.uri;
    let path = paths::normalise(uri.path());
    let path = path.map_err(|_| {
        Failure::Refused("the URL's path contains an invalid percent-encoding".to_owned())
    })?;
    let host = uri
        .host()
        .unwrap_or_default()
        .trim_end_matches('.')
        .to_ascii_lowercase();
    let has_header = |name: &str, value: &str| {
        request
            .headers
            .iter()
            .any(|own| own.0 == name && own.1 == value)
    };
    let routed = RouteRequest::new(
        &host,
        &request.method,
        uri.query().unwrap_or_default(),
        &has_header,
    )
    .detect_preflight(|name| {
        let header = request.headers.iter().find(|own| own.0 == name)?;
        Some(header.1.as_str())
    });
    // Only a file that leaves the choice to a gateway shows that the agents run behind one.
    let named = request.headers.iter().find(|own| own.0 == SERVICE_HEADER);
    let named = named.filter(|_| file.routes().any(|entry| entry.route.is_implied));
    let routed = routed.named_by_gateway(named.map(|own| own.1.as_str()));
    let router = Router::of(file, Some);
    let merged = paths::merged(&path);
    let entry = router.route(&routed, &merged);
    let entry = entry.ok_or_else(|| {
        Failure::NotFound(
            "no route matches this request, so agents would respond with 404".to_owned(),
        )
    })?;
    let sent = if entry.route.normalize_path {
        &path
    } else {
        uri.path()
    };
    let mut found = Found {
        service: entry.name.to_string(),
        route: format!("routes[{}]: {}", entry.index, entry.route.conditions()),
        filters: filters(entry),
        answer: if routed.is_preflight()
            && entry
                .service
                .cors
                .as_ref()
                .is_some_and(|cors| cors.answers_all)
        {
            Some("204: the agent responds to the CORS preflight".to_owned())
        } else if router.evades_guard(&routed, &merged, sent) {
            Some(
                "400: some servers would read this path as that of a route with different access \
                 rules"
                    .to_owned(),
            )
        } else {
            own_answer(entry, request, &path, asked)
        },
        ..Found::default()
    };
    if found.answer.is_none() {
        let matcher = PathMatcher::of(&entry.route.path);
        found.path = Some(
            match (&entry.route.path_rewrite, &entry.route.prefix_rewrite) {
                (Some(template), _) => matcher.replace(sent, template),
                (None, Some(prefix)) => matcher.replace_prefix(sent, prefix),
                (None, None) => sent.to_owned(),
            },
        );
        let pops = file.pops.keys();
        for pop in pops.filter(|pop| asked.pop.as_ref().is_none_or(|name| name == pop.as_str())) {
            let regions = file.region_order(pop.as_str(), entry.name.as_str());
            found.regions.push((
                pop.to_string(),
                regions.map(|of| of.name.region().to_owned()).collect(),
            ));
        }
    }
    Ok(found)
}

fn filters(entry: &RouteEntry<'_>) -> Vec<(String, String)> {
    let cors = entry
        .service
        .cors
        .as_ref()
        .map(|cors| ("cors.origins", cors.origins.join(", ")));
    let cookie = entry
        .service
        .affinity_cookie()
        .map(|name| ("affinity", format!("cookie:{name}")));
    let others = [cors, cookie]
        .into_iter()
        .flatten()
        .map(|(key, value)| (key.to_owned(), value));
    let mut all = Vec::from_iter(entry.route.settings().into_iter().chain(others));
    all.sort();
    all
}

/// Describes the response that an agent would send itself, such as a redirect or a 403, or returns
/// `None` if the agent would forward the request. The route's filters are checked in the order that
/// agents use, and the first filter that responds wins.
fn own_answer(
    entry: &RouteEntry<'_>,
    request: &Request,
    path: &str,
    asked: &Route,
) -> Option<String> {
    let route = entry.route;
    let uri = &request.uri;
    let from = Location::new(request.scheme, uri.authority()?.as_str(), path);
    let redirect = |redirect: &fleet_config::Redirect| {
        let to = redirect.target(&from, &PathMatcher::of(&entry.route.path))?;
        let query = uri
            .query()
            .map(|query| format!("?{query}"))
            .unwrap_or_default();
        Some(format!("{} to {to}{query}", redirect.status))
    };
    let to_https = route
        .filters
        .https_redirect
        .as_ref()
        .filter(|_| request.scheme == Scheme::Http);
    let refused = route
        .filters
        .access
        .as_ref()
        .zip(asked.client)
        .filter(|(access, client)| !access.admits(Some(*client)));
    to_https
        .and_then(redirect)
        .or(refused.map(|(_, client)| {
            format!("403: the route's filters.access does not admit the client {client}")
        }))
        .or(route.redirect.as_ref().and_then(redirect))
        .or(route
            .respond
            .as_ref()
            .map(|respond| format!("{}, by respond", respond.status)))
}

impl Found {
    fn table(&self, colour: bool) -> String {
        let mut table = Table::plain();
        let mut rows = |title: &str, texts: Vec<String>| {
            for (nth, text) in texts.into_iter().enumerate() {
                table.row([Word::plain(if nth == 0 { title } else { "" }), text.into()]);
            }
        };
        let regions = self.regions.iter().map(|(pop, regions)| {
            if regions.is_empty() {
                format!("{pop}: no regions, so requests get a 503")
            } else {
                format!("{pop}: {}", regions.join(", then "))
            }
        });
        rows("service", vec![self.service.clone()]);
        rows("route", vec![self.route.clone()]);
        rows(
            "filters",
            self.filters
                .iter()
                .map(|(key, value)| format!("{key}: {value}"))
                .collect(),
        );
        rows("response", Vec::from_iter(self.answer.clone()));
        rows("path", Vec::from_iter(self.path.clone()));
        rows("regions", regions.collect());
        rows("traffic", Vec::from_iter(self.now.clone()));
        table.render(colour)
    }

    fn json(&self) -> Value {
        let filters = self
            .filters
            .iter()
            .map(|(key, value)| (key.clone(), json!(value)));
        let regions = self
            .regions
            .iter()
            .map(|(pop, regions)| (pop.clone(), json!(regions)));
        json!({
            "service": self.service,
            "route": self.route,
            "filters": Map::from_iter(filters),
            "answer": self.answer,
            "path": self.path,
            "regions": Map::from_iter(regions),
            "now": self.now,
        })
    }
}
