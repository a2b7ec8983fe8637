//! Tests the access log of a complete agent, as configured in its host file.

use std::assert_matches;
use std::{fs, net::TcpListener, path::Path, time::Duration};

use fleet_rules::{AgentId, PopId};
use futures_util::future::join_all;

use crate::{
    agent::{Agent, Settings, Sockets, Source},
    config::host::HostFile,
    serve::listener::Listeners,
    tests::{agent::get, control::fleet},
};

const PATIENCE: Duration = test_support::SOON;

fn start(dir: &Path) -> Agent {
    let path = dir.join("fleet.yaml");
    fs::write(&path, fleet("")).expect("written");
    let settings = Settings {
        admin_access: Default::default(),
        bootstrap: None,
        collector: None,
        id: AgentId::new("a1").ok(),
        pop: PopId::new("fra1").expect("a name"),
        cores: 2,
        source: Source::File(path),
        state_dir: None,
        host: HostFile::open(Some(dir.join("host.yaml"))).expect("a good host file"),
    };
    let local = ([127, 0, 0, 1], 0);
    let sockets = Sockets {
        listen: Listeners::bind(local.into(), settings.cores).expect("a free port"),
        admin: TcpListener::bind(std::net::SocketAddr::from(local)).expect("a free port"),
        handover: None,
    };
    Agent::start(settings, sockets).expect("it starts")
}

/// Writes a host file that sends the access log to the file `name` in `dir`.
fn host(dir: &Path, name: &str) {
    let file = dir.join(name);
    let text = format!("access_log: {{file: {}}}\n", file.display());
    fs::write(dir.join("host.yaml"), text).expect("written");
}

fn lines(dir: &Path, name: &str) -> usize {
    fs::read_to_string(dir.join(name)).map_or(0, |text| text.lines().count())
}

/// Sends a request, which fails because the endpoint's port is closed.
async fn ask(agent: &Agent, path: &str) {
    let (status, _) = get(agent.listen, "GET", path).await;
    assert_matches!(status, 502 | 503);
}

/// Sends requests until the condition `holds` is true.
async fn until_logged(agent: &Agent, holds: impl Fn() -> bool) {
    let work = async {
        while !holds() {
            ask(agent, "/x").await;
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let done = tokio::time::timeout(PATIENCE, work).await;
    done.expect("it is logged in time");
}

#[tokio::test]
async fn an_agent_writes_the_log_that_its_host_file_names_until_it_names_another() {
    let dir = tempfile::tempdir().expect("a directory");
    let dir = dir.path();
    host(dir, "first.log");
    let agent = start(dir);
    // Even the very first request is logged.
    ask(&agent, "/first").await;
    until_logged(&agent, || lines(dir, "first.log") > 0).await;

    let text = fs::read_to_string(dir.join("first.log")).expect("it is there");
    assert!(text.contains("/first"), "{text}");

    // Rotate the log: rename the file, then reload as SIGHUP does.
    fs::rename(dir.join("first.log"), dir.join("first.log.1")).expect("it is there");
    agent.reload();
    until_logged(&agent, || lines(dir, "first.log") > 0).await;

    host(dir, "second.log");
    agent.reload();
    until_logged(&agent, || lines(dir, "second.log") > 0).await;
    let (status, page) = get(agent.admin, "GET", "/metrics").await;
    assert_eq!(status, 200);
    for line in [
        "rampmeter_agent_access_log_dropped_total 0",
        "rampmeter_agent_access_log_suppressed_total 0",
        "rampmeter_agent_spans_dropped_total 0",
        "rampmeter_agent_spans_exported_total 0",
        "rampmeter_agent_connections ",
    ] {
        let found = page.lines().any(|other| other.starts_with(line));
        assert!(found, "{line} in {page}");
    }

    // Stopping the agent loses no log lines of completed requests. Each core has its own queue, so
    // the lines may be out of order.
    let asked: Vec<_> = (0..20).map(|number| format!("/last/{number}")).collect();
    join_all(asked.iter().map(|path| ask(&agent, path))).await;
    agent.stop().await;
    let text = fs::read_to_string(dir.join("second.log")).expect("it is there");
    for path in &asked {
        let path = format!("\"{path}\"");
        let count = text.lines().filter(|line| line.contains(&path)).count();
        assert_eq!(count, 1, "{path} in {text}");
    }
    assert!(text.ends_with('\n'), "{text}");
}
