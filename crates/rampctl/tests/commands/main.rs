//! Runs commands against an in-process fake control plane, and checks their requests, output and
//! exit codes.

mod drill;
mod fake;
mod pages;
mod primary;
mod slips;
mod steer;
mod top;

use std::{io::Write, net::SocketAddr, time::Duration};

use clap::Parser;
use fake::Fake;
use rampctl::{Cli, Failure, Interrupt, Io};
use rampmeter_api::v1::{BreakerState, ListEventsRequest, Mode};
use tokio::{io::AsyncWriteExt, net::TcpListener};

/// The captured output and the result of a command.
struct Outcome {
    out: String,
    notes: String,
    result: Result<(), Failure>,
}

impl Outcome {
    fn exit_code(&self) -> u8 {
        self.result.as_ref().err().map_or(0, Failure::exit_code)
    }

    fn message(&self) -> String {
        self.result
            .as_ref()
            .err()
            .map(Failure::to_string)
            .unwrap_or_default()
    }
}

async fn rampctl(address: SocketAddr, args: &[&str]) -> Outcome {
    until(address, args, Box::pin(std::future::pending())).await
}

/// Runs a command, simulating Ctrl-C when `interrupt` completes.
async fn until(address: SocketAddr, args: &[&str], interrupt: Interrupt) -> Outcome {
    at(&format!("http://{address}"), args, interrupt).await
}

/// Runs a command with this value of `--control-plane`.
async fn at(control_planes: &str, args: &[&str], interrupt: Interrupt) -> Outcome {
    let all = ["rampctl", "--control-plane", control_planes]
        .into_iter()
        .chain(args.iter().copied());
    let matches = rampctl::command_line().try_get_matches_from(all);
    let cli = matches.and_then(|matches| Cli::read(&matches));
    let cli = cli.unwrap_or_else(|error| panic!("{error}"));
    let mut out = Vec::new();
    let mut notes = Vec::new();
    let mut io = Io {
        out: &mut out,
        notes: &mut notes,
        colour: false,
        interrupt,
    };
    let result = rampctl::run(cli, &mut io).await;
    Outcome {
        out: String::from_utf8(out).expect("text"),
        notes: String::from_utf8(notes).expect("text"),
        result,
    }
}

fn file_with(text: &str) -> tempfile::NamedTempFile {
    let mut file = tempfile::NamedTempFile::new().expect("a file");
    file.write_all(text.as_bytes()).expect("it is written");
    file
}

fn path(file: &tempfile::NamedTempFile) -> &str {
    file.path().to_str().expect("a plain path")
}

#[tokio::test]
async fn every_page_is_asked_for() {
    let (fake, address) = Fake::start().await;
    let outcome = rampctl(
        address,
        &["backends", "--service", "pay", "--state", "OPEN,half-open"],
    )
    .await;
    assert_eq!(outcome.exit_code(), 0, "{}", outcome.message());
    assert!(outcome.out.contains("pay/first") && outcome.out.contains("pay/second"));
    let asked = &fake.asked.lock().backends;
    let tokens: Vec<_> = asked
        .iter()
        .map(|request| request.page_token.as_str())
        .collect();
    assert_eq!(tokens, ["", "more"]);
    let wanted: [i32; 2] = [BreakerState::Open.into(), BreakerState::HalfOpen.into()];
    assert_eq!(asked[1].states, wanted);
}

#[tokio::test]
async fn callers_that_are_refused_show_wherever_a_service_does() {
    let (_, address) = Fake::start().await;
    let services = rampctl(address, &["services"]).await;
    let row = services.out.lines().nth(1).expect("a service");
    // The rejected rate includes requests over a backend's limit, requests shed for lack of
    // capacity, and requests over the quota.
    let cells: Vec<_> = row.split_whitespace().take(3).collect();
    assert_eq!(cells, ["pay", "0", "7.0"]);
    let backends = rampctl(address, &["backends"]).await;
    let said = "pay is also rejecting 2.0/s because no region has spare capacity; 4.0/s because of its quota";
    assert!(backends.out.contains(said), "{}", backends.out);
}

#[tokio::test]
async fn the_status_names_open_backends() {
    let (fake, address) = Fake::start().await;
    let outcome = rampctl(address, &["status"]).await;
    let lines: Vec<_> = outcome.out.lines().collect();
    assert!(lines.contains(&"open      pay/first"), "{}", outcome.out);
    let asked = &fake.asked.lock().backends;
    assert_eq!(asked[0].states, [i32::from(BreakerState::Open)]);
}

#[tokio::test]
async fn the_status_is_shown_even_if_open_backends_cannot_be_named() {
    let (fake, address) = Fake::start().await;
    fake.asked.lock().lists_no_backends = true;
    let outcome = rampctl(address, &["status"]).await;
    assert_eq!(outcome.exit_code(), 0, "{}", outcome.message());
    assert!(outcome.out.contains("1 open"), "{}", outcome.out);
    assert!(!outcome.out.contains("pay/first"), "{}", outcome.out);
}

#[tokio::test]
async fn json_is_the_apis_own_with_every_field() {
    let (_, address) = Fake::start().await;
    let outcome = rampctl(address, &["status", "-o", "json"]).await;
    insta::assert_snapshot!(outcome.out, @r#"
    {
      "backends": 0,
      "backendsOpen": 1,
      "backendsHalfOpen": 0,
      "backendsRamping": 0,
      "agents": 0,
      "agentsInSync": 0,
      "replicas": [
        {
          "name": "cp-1",
          "agents": 0,
          "configFile": "",
          "configFileProblem": ""
        }
      ],
      "pops": [],
      "configRevision": "7",
      "store": "memory",
      "storeAvailable": false,
      "version": "0.1.0",
      "backendsDrained": 0,
      "backendsOverridden": 0,
      "drillsRunning": 0,
      "problems": [],
      "problemSubjects": []
    }
    "#);
}

#[tokio::test]
async fn an_unknown_backend_is_exit_code_4_with_the_servers_hint() {
    let (_, address) = Fake::start().await;
    let outcome = rampctl(address, &["explain", "pay/moon"]).await;
    assert_eq!(outcome.exit_code(), 4);
    insta::assert_snapshot!(outcome.message(), @r#"no backend "pay/moon": there are pay/first, pay/second"#);
}

#[tokio::test]
async fn a_server_that_fails_is_exit_code_1() {
    let (_, address) = Fake::start().await;
    let outcome = rampctl(address, &["explain", "broken/one"]).await;
    assert_eq!(outcome.exit_code(), 1);
    insta::assert_snapshot!(outcome.message(), @"the control plane failed (Internal): the disk is on fire");
}

#[tokio::test]
async fn a_server_that_does_not_answer_is_exit_code_3() {
    let (_, address) = Fake::start().await;
    let outcome = rampctl(address, &["--timeout", "200ms", "explain", "slow/one"]).await;
    assert_eq!(outcome.exit_code(), 3);
    let message = outcome.message().replace(&address.to_string(), "ADDRESS");
    insta::assert_snapshot!(message, @r"
    cannot reach a control plane at http://ADDRESS: no response within --timeout
    check that it is running, or set another address with --control-plane URL (or RAMPMETER_CONTROL_PLANE)
    ");
}

#[tokio::test]
async fn a_change_without_a_response_has_an_unknown_outcome() {
    let (_, address) = Fake::start().await;
    let words = "--timeout 1s override slow/one --mode open --for 1m --reason test";
    let outcome = rampctl(address, &Vec::from_iter(words.split(' '))).await;
    assert_eq!(outcome.exit_code(), 3);
    let message = outcome.message();
    assert!(message.contains("the outcome is unknown"), "{message}");
}

#[tokio::test]
async fn nobody_there_is_exit_code_3_with_the_address_tried() {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("it is bound");
    drop(listener);
    let outcome = rampctl(address, &["status"]).await;
    assert_eq!(outcome.exit_code(), 3);
    let message = outcome.message().replace(&address.to_string(), "ADDRESS");
    insta::assert_snapshot!(message, @r"
    cannot reach a control plane at http://ADDRESS: Connection refused (os error 111)
    check that it is running, or set another address with --control-plane URL (or RAMPMETER_CONTROL_PLANE)
    ");
}

#[tokio::test]
async fn something_else_there_is_exit_code_3() {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("it is bound");
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let answer = b"HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\n\r\n";
            let _ = stream.write_all(answer).await;
        }
    });
    let run = rampctl(address, &["status"]);
    let outcome = tokio::time::timeout(Duration::from_secs(20), run)
        .await
        .expect("it ends");
    assert_eq!(outcome.exit_code(), 3, "{}", outcome.message());
    assert!(
        outcome.message().contains(&address.to_string()),
        "{}",
        outcome.message()
    );
}

#[tokio::test]
async fn an_empty_answer_is_no_empty_fleet_but_exit_code_3() {
    let (fake, address) = Fake::start().await;
    fake.asked.lock().hollow = true;
    for command in ["backends", "services", "agents"] {
        let outcome = rampctl(address, &[command]).await;
        assert_eq!(
            (outcome.exit_code(), outcome.out.as_str()),
            (3, ""),
            "{command}"
        );
    }
    let outcome = rampctl(address, &["status"]).await;
    assert_eq!((outcome.exit_code(), outcome.out.as_str()), (3, ""));
    let message = outcome.message().replace(&address.to_string(), "ADDRESS");
    insta::assert_snapshot!(message, @r"
    cannot reach a control plane at http://ADDRESS: the server is not a control plane: its response has no version or no replicas
    check that it is running, or set another address with --control-plane URL (or RAMPMETER_CONTROL_PLANE)
    ");
}

#[tokio::test]
async fn a_file_is_applied_or_only_checked() {
    let (fake, address) = Fake::start().await;
    let file = file_with("pops: {}\n");
    let checked = rampctl(address, &["apply", "-f", path(&file), "--dry-run"]).await;
    insta::assert_snapshot!(checked.out, @r"
    ~ services.pay.breaker.open_duration: 30s → 2s
    not applied (dry run): revision 7 remains active
    ");
    let applied = rampctl(
        address,
        &["apply", "-f", path(&file), "--expected-revision", "6"],
    )
    .await;
    insta::assert_snapshot!(applied.out, @r"
    ~ services.pay.breaker.open_duration: 30s → 2s
    applied: revision 7 is active
    ");
    let asked = &fake.asked.lock().changed;
    assert_eq!(asked[0].0.files[0].text, "pops: {}\n");
    assert_eq!((asked[0].1, asked[0].0.expected_revision), (true, 0));
    assert_eq!((asked[1].1, asked[1].0.expected_revision), (false, 6));
}

const RIGHT: &str = r#"{"pops":{"p":{"region_order":["r"]}},"services":{"pay":{
    "routes":[{"path_prefix":"/teleport"}],
    "backends":{"r":{"endpoints":["http://a"]}}}}}"#;

#[tokio::test]
async fn what_a_command_is_about_needs_no_flag() {
    let (fake, address) = Fake::start().await;
    let file = file_with("pops: {}\n");
    for args in [
        &["apply", path(&file)][..],
        &["events", "pay/first"],
        &["events", "pay"],
        &["agents", "fra1"],
    ] {
        let outcome = rampctl(address, args).await;
        assert_eq!(outcome.exit_code(), 0, "{args:?}: {}", outcome.message());
    }
    let asked = fake.asked.lock();
    assert_eq!(asked.changed[0].0.files[0].text, "pops: {}\n");
    let about = |events: &ListEventsRequest| (events.backend.clone(), events.service.clone());
    assert_eq!(
        [about(&asked.events[0]), about(&asked.events[1])],
        [
            ("pay/first".to_owned(), String::new()),
            (String::new(), "pay".to_owned())
        ]
    );
    assert_eq!(asked.agents[0].pop, "fra1");
}

#[tokio::test]
async fn a_refused_file_is_exit_code_5_with_every_field() {
    let (_, address) = Fake::start().await;
    let file = file_with(RIGHT);
    let outcome = rampctl(address, &["apply", "-f", path(&file)]).await;
    assert_eq!(outcome.exit_code(), 5);
    insta::assert_snapshot!(outcome.message(), @r"
    rejected: the fleet file is wrong
      yaml: line 1: there are no teleporters
    ");
}

#[tokio::test]
async fn errors_name_the_file_where_rampctl_sees_them_too() {
    let (_, address) = Fake::start().await;
    let file = file_with(&RIGHT.replace("path_prefix", "path_perfix"));
    let outcome = rampctl(address, &["apply", "-f", path(&file)]).await;
    assert_eq!(outcome.exit_code(), 5);
    insta::assert_snapshot!(outcome.message().replace(path(&file), "FILE"), @r#"
    rejected: the file is invalid
    FILE:2: services.pay.routes[0]: path_prefix is missing: use path_prefix or path, for example path_prefix: /
    FILE:2: services.pay.routes[0].path_perfix: unknown key: did you mean "path_prefix"?
    "#);
}

#[tokio::test]
async fn warnings_are_printed_beside_the_answer() {
    let (_, address) = Fake::start().await;
    let file = file_with("pops: {}\n");
    let outcome = rampctl(address, &["apply", "-f", path(&file)]).await;
    assert_eq!(outcome.exit_code(), 0, "{}", outcome.message());
    insta::assert_snapshot!(outcome.notes, @r"
    warning: services.pay.gzip has no effect
    warning: 1 connected agent is of POP fra1
    ");
}

#[tokio::test]
async fn a_file_that_cannot_be_read_never_reaches_the_server() {
    let (fake, address) = Fake::start().await;
    let missing = rampctl(address, &["apply", "-f", "/nowhere/fleet.yaml"]).await;
    let large = file_with(&"#".repeat(fleet_config::MAX_FILE_BYTES + 1));
    let large = rampctl(address, &["apply", "-f", path(&large)]).await;
    assert_eq!((missing.exit_code(), large.exit_code()), (1, 1));
    assert!(
        missing
            .message()
            .starts_with("cannot read /nowhere/fleet.yaml: No such file")
    );
    assert!(
        large
            .message()
            .ends_with("the configuration is larger than the limit of 4 MiB")
    );
    assert!(fake.asked.lock().changed.is_empty());
}

#[tokio::test]
async fn the_config_goes_to_the_pipe_and_remarks_do_not() {
    let (_, address) = Fake::start().await;
    let outcome = rampctl(address, &["config"]).await;
    assert_eq!(outcome.out, "pops: {}\n");
    assert!(
        outcome.notes.starts_with("revision 7, applied"),
        "{}",
        outcome.notes
    );
}

#[tokio::test]
async fn the_history_shows_who_changed_the_configuration_and_why() {
    let (_, address) = Fake::start().await;
    let outcome = rampctl(address, &["config", "--history"]).await;
    insta::assert_snapshot!(outcome.out, @r"
    REVISION  TIME (UTC)               BY                            REASON  CHANGES
    7         1970-01-01 00:00:07.000  file:/etc/fleet.yaml on cp-1  -       ~ services.pay.breaker.open_duration: 30s → 2s
    6         1970-01-01 00:00:06.000  ana at 10.0.0.9:51324         INC-42  ~ services.pay.breaker.open_duration: 30s → 2s
    ");
}

#[tokio::test]
async fn settings_are_listed_with_their_defaults() {
    let (fake, address) = Fake::start().await;
    fake.asked.lock().active = Some(RIGHT.to_owned());
    let args = ["config", "--defaults"];
    let outcome = rampctl(address, &args).await;
    let expected = "\nservices.pay.limits.max_queue: 0\n";
    assert!(outcome.out.contains(expected), "{}", outcome.out);
    let outcome = rampctl(address, &[&args[..], &["-o", "json"]].concat()).await;
    let all: serde_json::Value = outcome.out.parse().expect("JSON");
    assert_eq!(all["services.pay.limits.max_queue"], "0");
}

#[tokio::test]
async fn an_earlier_revision_is_read_and_applied_again_with_a_reason() {
    let (fake, address) = Fake::start().await;
    let earlier = "pops: {before: {}}\n";
    let outcome = rampctl(address, &["config", "--revision", "6"]).await;
    assert_eq!(outcome.out, earlier);
    let back = [
        "apply",
        "--revision",
        "6",
        "--reason",
        "INC-42",
        "--actor",
        "ana",
    ];
    let outcome = rampctl(address, &back).await;
    assert_eq!(outcome.exit_code(), 0, "{}", outcome.message());
    let [(asked, false)] = &fake.asked.lock().changed[..] else {
        panic!("one change was expected");
    };
    assert_eq!(
        (asked.revision, &*asked.actor, &*asked.reason),
        (6, "ana", "INC-42")
    );
}

#[tokio::test]
async fn a_script_reads_warnings_and_errors_as_json_and_strict_fails_on_a_warning() {
    let nowhere: SocketAddr = ([127, 0, 0, 1], 1).into();
    let team = "owner: a\nservices: {s: {routes: [{path: /}], backends: {r: {endpoints: ['http://a:443']}}}}";
    for (text, code, pointer, expected) in [
        (team.replace("443", "80"), 0, "kind", "team"),
        (team.to_owned(), 6, "warnings/0", "use https://"),
        (team.replace("443", "x"), 5, "errors/0/line", "2"),
    ] {
        let file = file_with(&text);
        let outcome = rampctl(
            nowhere,
            &["validate", "--strict", "-o", "json", path(&file)],
        )
        .await;
        let all: serde_json::Value = outcome.out.parse().unwrap();
        let found = all.pointer(&format!("/files/0/{pointer}")).unwrap();
        assert!(
            outcome.exit_code() == code && found.to_string().contains(expected),
            "{all}"
        );
    }
}

#[tokio::test]
async fn files_are_checked_without_a_control_plane_in_the_words_of_their_readers() {
    let nowhere: SocketAddr = ([127, 0, 0, 1], 1).into();
    let fleet = file_with(RIGHT);
    let host = file_with("limits: {drain_delay: 5s}\n");
    let outcome = rampctl(nowhere, &["validate", path(&fleet), path(&host)]).await;
    assert_eq!(outcome.exit_code(), 0, "{}", outcome.message());
    let text = outcome
        .out
        .replace(path(&fleet), "F")
        .replace(path(&host), "H");
    assert_eq!(text, "F: a valid fleet file\nH: a valid host file\n");
    let fleet = file_with("pops: {p: {region_order: [r]}}\n");
    let host = file_with("limits: {drain_dealy: 5s}\n");
    let outcome = rampctl(nowhere, &["validate", path(&fleet), path(&host)]).await;
    assert_eq!(outcome.exit_code(), 5);
    let text = outcome
        .message()
        .replace(path(&fleet), "F")
        .replace(path(&host), "H");
    for expected in [
        "rejected: the file is invalid\nF:1: services is missing",
        "\nH:1: limits.drain_dealy: unknown key",
    ] {
        assert!(text.contains(expected), "{text}");
    }
}

#[tokio::test]
async fn an_override_has_a_mode_a_reason_an_actor_and_a_duration() {
    let (fake, address) = Fake::start().await;
    let outcome = rampctl(
        address,
        &[
            "override",
            "pay/first",
            "--mode",
            "FORCED_OPEN",
            "--for",
            "10m",
            "--reason",
            "INC-42",
            "--actor",
            "ana",
            "--break-glass",
        ],
    )
    .await;
    insta::assert_snapshot!(outcome.out, @"pay/first is FORCED_OPEN until - UTC (decision 1.2)");
    let asked = fake.asked.lock();
    let request = asked.overrides.first().expect("it was asked");
    assert_eq!(request.mode(), Mode::ForcedOpen);
    assert_eq!(request.expires_in.map(|d| d.seconds), Some(600));
    assert_eq!(
        (request.reason.as_str(), request.actor.as_str()),
        ("INC-42", "ana")
    );
    assert!(request.break_glass);
}

#[tokio::test]
async fn clearing_an_absent_override_is_refused_with_exit_code_5() {
    let (fake, address) = Fake::start().await;
    let outcome = rampctl(
        address,
        &["override", "pay/first", "--clear", "--reason", "over"],
    )
    .await;
    assert_eq!(outcome.exit_code(), 5);
    assert_eq!(outcome.message(), "rejected: pay/first has no override");
    assert_eq!(fake.asked.lock().cleared.len(), 1);
}

#[tokio::test]
async fn of_several_control_planes_the_first_that_answers_is_asked() {
    let (_, address) = Fake::start().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let dead = listener.local_addr().expect("it is bound");
    drop(listener);
    let never = || Box::pin(std::future::pending());
    let outcome = at(&format!("http://{dead},{address}"), &["status"], never()).await;
    assert_eq!(outcome.exit_code(), 0, "{}", outcome.message());
    let outcome = at(
        &format!("http://{dead}, http://{dead}"),
        &["status"],
        never(),
    )
    .await;
    assert_eq!(outcome.exit_code(), 3);
    let message = outcome.message().replace(&dead.to_string(), "DEAD");
    let both = "cannot reach a control plane at http://DEAD or http://DEAD: Connection refused";
    assert!(message.starts_with(both), "{message}");
}

#[tokio::test]
async fn events_of_a_time_are_found_among_all() {
    let (fake, address) = Fake::start().await;
    let ids = async |range: &[&str]| {
        let all: Vec<_> = ["events", "-o", "json"]
            .iter()
            .chain(range)
            .copied()
            .collect();
        let outcome = rampctl(address, &all).await;
        let json: serde_json::Value = outcome.out.parse().expect("JSON");
        let events = json["events"].as_array().expect("a list").iter();
        events
            .map(|event| event["id"].as_str().expect("an id").to_owned())
            .collect::<Vec<_>>()
    };
    assert_eq!(ids(&[]).await, ["1", "2"]);
    assert_eq!(ids(&["--since", "1970-01-01 00:00:02"]).await, ["2"]);
    assert_eq!(ids(&["--until", "1970-01-01 00:00:01"]).await, ["1"]);
    let sizes: Vec<_> = fake
        .asked
        .lock()
        .events
        .iter()
        .map(|e| e.page_size)
        .collect();
    assert_eq!(sizes, [50, 1000, 1000]);
}

#[tokio::test]
async fn a_time_without_events_is_named() {
    let (_, address) = Fake::start().await;
    let range = [
        "events",
        "pay",
        "--since",
        "1970-01-02",
        "--until",
        "1970-01-02 10:00",
    ];
    let outcome = rampctl(address, &range).await;
    assert_eq!((outcome.exit_code(), outcome.out.lines().count()), (0, 1));
    insta::assert_snapshot!(outcome.notes, @"no events for pay from 1970-01-02 00:00:00.000 UTC until 1970-01-02 10:00:00.000 UTC");
}

#[tokio::test]
async fn followed_events_come_once_each_and_a_stream_that_ends_is_exit_code_3() {
    let (_, address) = Fake::start().await;
    let outcome = rampctl(address, &["events", "--follow", "-o", "json"]).await;
    let summaries: Vec<_> = outcome
        .out
        .lines()
        .map(|line| line.parse::<serde_json::Value>().expect("JSON")["id"].to_string())
        .collect();
    assert_eq!(summaries, ["\"1\"", "\"2\"", "\"3\""]);
    assert_eq!(outcome.exit_code(), 3);
}

#[tokio::test]
async fn watching_shows_changes_until_the_stream_ends() {
    let (_, address) = Fake::start().await;
    let outcome = rampctl(address, &["watch"]).await;
    assert!(outcome.out.contains("pay/first"), "{}", outcome.out);
    assert_eq!(outcome.exit_code(), 3);
}

#[test]
fn a_wrong_command_line_is_exit_code_2_and_says_what_is_allowed() {
    for (args, expected) in [
        (&["overide"][..], "'override'"),
        (&["override", "a/b", "--reason", "x"], "--mode <MODE>"),
        (
            &["override", "a/b", "--mode", "open", "--for", "10m"],
            "--reason <REASON>",
        ),
        (
            &[
                "override", "a/b", "--mode", "open", "--for", "ten", "--reason", "x",
            ],
            "for example 10m",
        ),
        (
            &[
                "override", "a/b", "--mode", "open", "--clear", "--reason", "x",
            ],
            "cannot be used with",
        ),
        (
            &["--control-plane", "ftp://x", "status"],
            "for example http://127.0.0.1:7700",
        ),
        (
            &["--control-plane", "https://x", "status"],
            "use http://HOST:PORT or https://HOST:PORT",
        ),
        (
            &["--control-plane", "http://x", "status"],
            "for example http://127.0.0.1:7700",
        ),
        (&["events", "--limit", "0"], "1..=1000"),
        (
            &["events", "--service", "a", "--backend", "a/b"],
            "cannot be used with",
        ),
        (&["drain", "us-east", "--for", "10m"], "--reason <REASON>"),
        (
            &["drain", "us-east", "--for", "10m", "--reason", ""],
            "a value is required for '--reason <REASON>'",
        ),
        (&["drain", "us-east", "--reason", "x"], "--for <DURATION>"),
        (&["undrain", "us-east"], "--reason <REASON>"),
        (&["plan"], "<SERVICE>"),
        (&["plan", "approve", "pay"], "--reason <REASON>"),
        (
            &["plan", "approve", "pay", "--reason", "x", "--version", "7"],
            "EPOCH.REVISION",
        ),
        (
            &["drill", "failover", "pay", "--for", "10s", "--reason", "x"],
            "--region <REGION>",
        ),
        (
            &[
                "drill", "failover", "pay", "--region", "r", "--for", "10s", "--reason", "x",
                "--fault", "delay",
            ],
            "--delay <DURATION>",
        ),
        (
            &[
                "drill", "failover", "pay", "--region", "r", "--for", "10s", "--reason", "x",
                "--share", "0%",
            ],
            "more than 0%",
        ),
        (&["apply"], "<FILE>"),
        (&["apply", "a", "-f", "b"], "cannot be used with"),
        (&["events", "a", "--backend", "a/b"], "cannot be used with"),
        (&["candidate", "set"], "--file <FILE>"),
        (&["candidate", "drop"], "--reason <REASON>"),
        (
            &["backends", "--state", "ajar"],
            "possible values: closed, open, half-open",
        ),
    ] {
        let error = Cli::try_parse_from(["rampctl"].iter().chain(args)).expect_err("wrong");
        assert_eq!(error.exit_code(), 2);
        assert!(error.to_string().contains(expected), "{args:?}: {error}");
    }
}

#[test]
fn every_flag_has_an_environment_variable() {
    let mut command = rampctl::command_line();
    command.build();
    let mut commands = vec![&command];
    let mut next = 0;
    while let Some(command) = commands.get(next).copied() {
        commands.extend(command.get_subcommands());
        next += 1;
    }
    for arg in commands.into_iter().flat_map(clap::Command::get_arguments) {
        let ours = arg
            .get_long()
            .is_some_and(|long| !matches!(long, "help" | "version"));
        let env = arg
            .get_env()
            .and_then(|name| name.to_str())
            .unwrap_or_default();
        assert!(
            !ours || env.starts_with("RAMPMETER_"),
            "--{:?}",
            arg.get_long()
        );
    }
}

#[tokio::test]
async fn completions_need_no_control_plane() {
    let nowhere: SocketAddr = ([127, 0, 0, 1], 1).into();
    for shell in ["bash", "zsh", "fish"] {
        let outcome = rampctl(nowhere, &["completions", shell]).await;
        assert_eq!(outcome.exit_code(), 0);
        assert!(outcome.out.contains("explain"), "{shell}");
    }
}
