//! Tests how the programs interact with their host: environment variables, signals, ports in use
//! and open file limits.

use std::{
    io::Write,
    net::{SocketAddr, TcpListener, TcpStream},
    os::unix::net::UnixDatagram,
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use e2e::{Api, Process, binary, get};
use rampmeter_api::v1;
use tempfile::TempDir;

const SOON: Duration = Duration::from_secs(20);

const FLEET: &str = r#"{"pops":{"pop0":{"region_order":["us-east"]}},
    "services":{"pay":{"routes":[{"path_prefix":"/"}],
    "backends":{"us-east":{"endpoints":["http://127.0.0.1:8080"]}}}}}"#;

fn fleet_file() -> TempDir {
    let dir = TempDir::with_prefix("rampmeter-programs-").expect("a directory");
    std::fs::write(dir.path().join("fleet.yaml"), FLEET).expect("written");
    dir
}

fn control_plane(dir: &Path) -> Command {
    let mut command = Command::new(binary("control-plane").expect("built"));
    command.arg("--config").arg(dir.join("fleet.yaml"));
    command.env("RAMPMETER_HTTP", "127.0.0.1:0");
    command
}

fn agent(dir: &Path) -> Command {
    let mut command = Command::new(binary("gateway-agent").expect("built"));
    command.arg("--config").arg(dir.join("fleet.yaml"));
    command.args(["--pop", "pop0"]);
    command.env("RAMPMETER_ADMIN", "127.0.0.1:0");
    command
}

#[tokio::test(flavor = "multi_thread")]
async fn both_programs_can_log_json() {
    let dir = fleet_file();
    for mut command in [control_plane(dir.path()), agent(dir.path())] {
        command.args(["--listen", "127.0.0.1:0", "--log-format", "json"]);
        let mut process = Process::start("json", &mut command).expect("it starts");
        let line = process.line("\"level\":\"INFO\"").await.expect("a line");
        let entry: serde_json::Value = serde_json::from_str(&line).expect("JSON");
        assert!(entry["timestamp"].is_string() && entry["fields"]["message"].is_string());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn variables_are_read_as_people_write_them() {
    let dir = fleet_file();
    for yes in ["1", "yes", "on", "TRUE"] {
        let mut command = control_plane(dir.path());
        command.args(["--listen", "127.0.0.1:0"]);
        command.env("RAMPMETER_INSECURE", yes);
        // An empty environment variable counts as unset.
        command.env("RAMPMETER_STORE", "").env("RAMPMETER_NAME", "");
        let mut process = Process::start(yes, &mut command).expect("it starts");
        process.line(" listening on ").await.expect("it listens");
    }
    for (no, message) in [
        ("0", "add --insecure"),
        ("off", "add --insecure"),
        ("", "add --insecure"),
        ("perhaps", "invalid value 'perhaps' for '--insecure'"),
    ] {
        let mut command = control_plane(dir.path());
        command.args(["--listen", "0.0.0.0:0"]);
        command.env("RAMPMETER_INSECURE", no);
        let mut process = Process::start(no, &mut command).expect("it starts");
        let status = process.exit(SOON).await.expect("it ends");
        let said = process.last_words();
        assert_eq!(status.code(), Some(2), "{no}: {said}");
        assert!(said.contains(message), "{no}: {said}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn flags_take_precedence_over_the_environment() {
    let dir = fleet_file();
    let mut typed = agent(dir.path());
    typed.args(["--listen", "127.0.0.1:0"]);
    typed.env("RAMPMETER_CONTROL_PLANE", "http://127.0.0.1:1");
    let mut process = Process::start("typed", &mut typed).expect("it starts");
    process.line(" listening on ").await.expect("it listens");

    let mut both = agent(dir.path());
    both.args(["--control-plane", "http://127.0.0.1:1"]);
    let mut process = Process::start("both", &mut both).expect("it starts");
    let status = process.exit(SOON).await.expect("it ends");
    let said = process.last_words();
    assert_eq!(status.code(), Some(2), "{said}");
    assert!(said.contains("cannot be used together"), "{said}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_port_in_use_is_worth_another_try() {
    let dir = fleet_file();
    for (name, program) in [
        ("control-plane", control_plane as fn(&Path) -> Command),
        ("gateway-agent", agent),
    ] {
        let taken = TcpListener::bind(("127.0.0.1", 0)).expect("a free port");
        let address = taken.local_addr().expect("bound").to_string();
        let mut command = program(dir.path());
        command.args(["--listen", &address]);
        let mut process = Process::start(name, &mut command).expect("it starts");
        let status = process.exit(SOON).await.expect("it ends");
        let said = process.last_words();
        assert_eq!(status.code(), Some(1), "{said}");
        assert!(said.contains(&address) && said.contains("in use"), "{said}");
        drop(taken);
        let mut process = Process::start(name, &mut command).expect("it starts");
        process.line(" listening on ").await.expect("it listens");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn systemd_is_told_that_a_program_serves() {
    let dir = fleet_file();
    for (name, program) in [
        ("control-plane", control_plane as fn(&Path) -> Command),
        ("gateway-agent", agent),
    ] {
        let path = dir.path().join(name);
        let systemd = UnixDatagram::bind(&path).expect("a socket");
        systemd.set_read_timeout(Some(SOON)).expect("a time-out");
        let mut command = program(dir.path());
        command.args(["--listen", "127.0.0.1:0"]);
        command.env("NOTIFY_SOCKET", &path);
        let _process = Process::start(name, &mut command).expect("it starts");
        let mut message = [0; 64];
        let length = systemd.recv(&mut message).expect("a message");
        assert_eq!(&message[..length], b"READY=1", "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_control_plane_that_is_hung_up_on_reads_its_file_and_lives() {
    let dir = fleet_file();
    let mut command = control_plane(dir.path());
    command.args(["--listen", "127.0.0.1:0"]);
    let mut process = Process::start("control-plane", &mut command).expect("it starts");
    process.line("revision=1").await.expect("the file's");
    let changed = FLEET.replace("8080", "8081");
    std::fs::write(dir.path().join("fleet.yaml"), changed).expect("written");
    process.signal("HUP").expect("it runs");
    process.line("revision=2").await.expect("the change");
    process.signal("TERM").expect("it runs");
    let status = process.exit(SOON).await.expect("it ends");
    assert!(status.success(), "{status}");
}

#[tokio::test(flavor = "multi_thread")]
async fn two_sigterms_at_once_count_as_one() {
    let dir = fleet_file();
    let host = dir.path().join("host.yaml");
    std::fs::write(&host, "limits: {drain_delay: 1s}").expect("written");
    let mut command = agent(dir.path());
    command.args(["--listen", "127.0.0.1:0"]);
    command.arg("--host-config").arg(host);
    // The agent merges signals that arrive within 300 ms. Try again if the machine took longer to
    // send them.
    for _ in 0..10 {
        let mut process = Process::start("gateway-agent", &mut command).expect("it starts");
        process.line(" listening on ").await.expect("it listens");
        let start = Instant::now();
        process.signal("TERM").expect("it runs");
        process.signal("TERM").expect("it runs");
        if start.elapsed() < Duration::from_millis(200) {
            let status = process.exit(SOON).await.expect("it ends");
            assert!(status.success(), "{status}: {}", process.last_words());
            return;
        }
    }
    panic!("the two signals could not be sent at once");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_control_plane_has_room_for_more_than_the_usual_limit_of_open_files() {
    let dir = fleet_file();
    let program = control_plane(dir.path());
    let mut command = Command::new("sh");
    command.args(["-c", "ulimit -Sn 1024; exec \"$@\"", "sh"]);
    command.arg(program.get_program()).args(program.get_args());
    command.args(["--listen", "127.0.0.1:0", "--http", "127.0.0.1:0"]);
    let mut process = Process::start("control-plane", &mut command).expect("it starts");
    let line = process.line(" listening on ").await.expect("it listens");
    let (_, addresses) = line.split_once(" listening on ").expect("addresses");
    let (grpc, http) = addresses.split_once(", http on ").expect("two");
    let [grpc, http] = [grpc, http].map(|address| address.parse::<SocketAddr>().expect("one"));
    process_setup::raise_open_files();
    let connections = (0..1_500).map(|_| {
        let mut stream = TcpStream::connect(grpc)?;
        // Send the preface and empty settings, like an HTTP/2 client that has not sent a request
        // yet.
        stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0")?;
        Ok(stream)
    });
    let connections: std::io::Result<Vec<_>> = connections.collect();
    let connections = connections.expect("all are taken");
    assert_eq!(get(http, "/healthz").await.expect("an answer").status, 200);
    let mut api = Api::connect(grpc).await.expect("one more");
    let answer = api.fleet.get_fleet(v1::GetFleetRequest {}).await;
    answer.expect("an answer");
    drop(connections);
}
