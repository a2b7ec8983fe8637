//! Tests `rampctl primary`, and what other commands say about writes.

use std::{net::SocketAddr, path::PathBuf};

use rampmeter_api::v1::{write_region_service_server::WriteRegionService, *};
use tonic::{Request, Response, Status};

use crate::{fake::Fake, rampctl};

/// The scripted responses of the fake `WriteRegionService`, and the moves that it has received.
#[derive(Default)]
pub(crate) struct Writes {
    /// The status before a move, or `None` if no service has a write region.
    before: Option<WriteRegionStatus>,
    /// The response to a move, followed by those to the polls. The last one is repeated.
    after: Vec<Result<WriteRegionStatus, Status>>,
    /// A file that must exist before a poll gets its scripted response.
    awaited_file: Option<PathBuf>,
    moves: Vec<MoveWriteRegionRequest>,
}

impl Writes {
    fn next(&mut self) -> Result<WriteRegionStatus, Status> {
        match self.after.as_slice() {
            [last] => last.clone(),
            _ => self.after.remove(0),
        }
    }
}

#[tonic::async_trait]
impl WriteRegionService for Fake {
    async fn list_write_regions(
        &self,
        _: Request<ListWriteRegionsRequest>,
    ) -> Result<Response<ListWriteRegionsResponse>, Status> {
        let writes = &mut self.asked.lock().writes;
        let status = match &writes.awaited_file {
            _ if writes.moves.is_empty() => writes.before.clone(),
            Some(file) if !file.exists() => Some(held()),
            _ => Some(writes.next()?),
        };
        let services = Vec::from_iter(status);
        Ok(Response::new(ListWriteRegionsResponse { services }))
    }

    async fn move_write_region(
        &self,
        request: Request<MoveWriteRegionRequest>,
    ) -> Result<Response<MoveWriteRegionResponse>, Status> {
        let writes = &mut self.asked.lock().writes;
        writes.moves.push(request.into_inner());
        Ok(Response::new(MoveWriteRegionResponse {
            status: Some(writes.next()?),
            warnings: Vec::new(),
        }))
    }
}

fn placement(term: u64, region: &str) -> WritePlacement {
    WritePlacement {
        term,
        region: region.into(),
        actor: "ana".into(),
        reason: "CHG-7".into(),
        ..WritePlacement::default()
    }
}

fn serving(placement: WritePlacement, switch: Option<WriteSwitch>) -> WriteRegionStatus {
    WriteRegionStatus {
        service: "pay".into(),
        regions: vec![placement.region.clone()],
        state: WriteState::Serving.into(),
        summary: format!("The writes of pay go to {}.", placement.region),
        moved: placement.term > 0,
        claims: Some(RoleClaims {
            claiming_regions: vec![placement.region.clone()],
            ..RoleClaims::default()
        }),
        decision: Some(WriteRegion {
            service: "pay".into(),
            placement: Some(placement),
            switch,
        }),
        ..WriteRegionStatus::default()
    }
}

fn switch(term: u64, region: &str) -> WriteSwitch {
    WriteSwitch {
        target: Some(placement(term, region)),
        timeout: Some(prost_types::Duration {
            seconds: 30,
            nanos: 0,
        }),
        ..WriteSwitch::default()
    }
}

fn at_home() -> WriteRegionStatus {
    serving(placement(0, "first"), None)
}

fn held() -> WriteRegionStatus {
    WriteRegionStatus {
        state: WriteState::AwaitingRole.into(),
        ..serving(placement(0, "first"), Some(switch(5, "second")))
    }
}

fn moved() -> WriteRegionStatus {
    let switch = WriteSwitch {
        outcome: "The writes moved to second.".into(),
        unconfirmed_agents: vec!["fra1-2".into()],
        ..switch(5, "second")
    };
    serving(placement(5, "second"), Some(switch))
}

fn cancelled(term: u64) -> WriteRegionStatus {
    let switch = WriteSwitch {
        cancelled: true,
        outcome: "second did not pass its role check.".into(),
        ..switch(term, "second")
    };
    serving(placement(0, "first"), Some(switch))
}

async fn start(after: Vec<Result<WriteRegionStatus, Status>>) -> (Fake, SocketAddr) {
    let (fake, address) = Fake::start().await;
    fake.asked.lock().writes = Writes {
        before: Some(at_home()),
        after,
        ..Writes::default()
    };
    (fake, address)
}

const MOVE: [&str; 5] = ["primary", "pay", "second", "--reason", "CHG-7"];

fn with<'a>(more: &[&'a str]) -> Vec<&'a str> {
    [&MOVE, more].concat()
}

#[tokio::test]
async fn write_regions_are_listed() {
    let (fake, address) = start(Vec::new()).await;
    fake.asked.lock().writes.before = Some(moved());
    insta::assert_snapshot!(rampctl(address, &["primary"]).await.out, @r"
    SERVICE  WRITE REGION  STATE    NOTE
    pay      second        SERVING  moved - ago by ana: CHG-7
    ");
    fake.asked.lock().writes.before = None;
    let none = rampctl(address, &["primary", "pay"]).await;
    assert!(
        none.out.starts_with("pay has no write region"),
        "{}",
        none.out
    );
}

#[tokio::test]
async fn a_move_prints_its_outcome_and_names_unconfirmed_agents() {
    let (fake, address) = start(vec![Ok(moved())]).await;
    let outcome = rampctl(address, &with(&["--force", "--wait", "1m"])).await;
    insta::assert_snapshot!(outcome.out, @r"
    The writes of pay go to second.

    write region   second
    state          SERVING
    decision       moved - ago by ana: CHG-7
    role check     passes in second
    last switch    The writes moved to second.
    not confirmed  fra1-2
    ");
    rampctl(address, &["primary", "pay", "--home", "--reason", "back"]).await;
    let asked = fake.asked.lock();
    let moves = asked.writes.moves.iter();
    let moves = moves.map(|m| (m.region.as_str(), m.force, m.wait.map(|wait| wait.seconds)));
    assert_eq!(
        Vec::from_iter(moves),
        [("second", true, Some(60)), ("", false, None)]
    );
}

#[tokio::test]
async fn the_database_is_switched_while_the_writes_are_held() {
    for (ending, has_warning) in [("", false), ("; exit 3", true)] {
        let folder = tempfile::tempdir().expect("a folder");
        let file = folder.path().join("switched");
        let (fake, address) = start(vec![Ok(held()), Ok(moved())]).await;
        fake.asked.lock().writes.awaited_file = Some(file.clone());
        let command = format!("touch '{}'{ending}", file.display());
        let outcome = rampctl(address, &with(&["--run", &command, "-o", "json"])).await;
        assert_eq!(outcome.exit_code(), 0, "{}", outcome.message());
        let json: serde_json::Value = serde_json::from_str(&outcome.out).expect("one document");
        assert_eq!(json["status"]["regions"][0], "second");
        let notes = outcome.notes;
        assert!(
            notes.contains("the database can be switched now"),
            "{notes}"
        );
        let warning = "failed (exit status: 3): still waiting for the role check";
        assert_eq!(notes.contains(warning), has_warning, "{notes}");
    }
}

#[tokio::test]
async fn a_failed_poll_or_an_earlier_switch_does_not_end_the_wait() {
    let busy = Err(Status::unavailable("busy"));
    let (_, address) = start(vec![Ok(held()), busy, Ok(cancelled(4)), Ok(moved())]).await;
    let outcome = rampctl(address, &MOVE).await;
    assert_eq!(outcome.exit_code(), 0, "{}", outcome.message());
    assert!(outcome.out.contains("go to second"), "{}", outcome.out);
}

#[tokio::test]
async fn a_switch_that_is_cancelled_or_replaced_fails() {
    let elsewhere = serving(placement(6, "third"), Some(switch(6, "third")));
    for (ended, said) in [
        (
            cancelled(5),
            "cancelled, and the write region of pay is first",
        ),
        (
            elsewhere,
            "replaced this one, and the write region of pay is third",
        ),
    ] {
        let (_, address) = start(vec![Ok(held()), Ok(ended)]).await;
        let outcome = rampctl(address, &MOVE).await;
        assert_eq!(outcome.exit_code(), 5);
        assert!(outcome.message().ends_with(said), "{}", outcome.message());
    }
}

#[tokio::test]
async fn the_command_runs_only_while_writes_wait_for_a_role_check() {
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("switched");
    let command = format!("touch '{}'", file.display());
    let args = with(&["--run", &command]);

    let (_, address) = start(vec![Ok(moved())]).await;
    let there = rampctl(address, &args).await;
    assert_eq!(there.exit_code(), 0, "{}", there.message());
    assert!(there.notes.contains("was not run"), "{}", there.notes);

    let (fake, address) = start(vec![Ok(moved())]).await;
    fake.asked.lock().writes.before = Some(WriteRegionStatus {
        claims: None,
        ..at_home()
    });
    let unchecked = rampctl(address, &args).await;
    let message = unchecked.message();
    assert!(message.contains("failover.role_check"), "{message}");
    assert_eq!(fake.asked.lock().writes.moves, []);
    assert!(!file.exists());
}

#[test]
fn a_move_needs_one_target_and_a_reason() {
    for wrong in [
        "primary pay second",
        "primary --home --reason x",
        "primary pay second --home --reason x",
        "primary pay --run true --reason x",
        "primary pay --force",
    ] {
        let args = ["rampctl"].into_iter().chain(wrong.split(' '));
        let parsed = rampctl::command_line().try_get_matches_from(args);
        assert!(parsed.is_err(), "{wrong}");
    }
}

#[tokio::test]
async fn commands_that_show_or_move_traffic_say_where_the_writes_go() {
    let (_, address) = start(Vec::new()).await;
    let service = rampctl(address, &["service", "pay"]).await.out;
    assert!(service.contains("\nwrites   first, SERVING\n"), "{service}");
    for command in [
        "plan pay",
        "plan approve pay --reason x",
        "drain second --for 1m --reason x",
        "undrain second --reason x",
    ] {
        let out = rampctl(address, &Vec::from_iter(command.split(' ')))
            .await
            .out;
        assert!(
            out.contains("The writes of pay go to first.\n"),
            "{command}: {out}"
        );
    }
}
