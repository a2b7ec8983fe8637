use fleet_rules::shed::ShedKey;
use rampmeter_api::v1;

use super::*;
use crate::{
    config::configuration::{ConfigSource, FleetText},
    tests::control::{fleet, identity},
};

#[test]
fn unwritten_changes_are_written_once_there_is_room() {
    let mut control = Control::new(identity(), 1);
    let now = control.clock.now();
    let text = FleetText::read(7, fleet(""));
    let installed = control.install_text(ConfigSource::ControlPlane, text, now);
    installed.expect("a good configuration");
    control.enter("f1", now);
    control.unsaved.name = true;
    let root = tempfile::tempdir().expect("a directory for the test");
    let dir = StateDir::open(&root.path().join("state")).expect("it is writable");
    // Simulate a full disk by putting a directory in the way of each temporary file.
    for name in [CONFIG, DECISIONS, "agent-id"] {
        std::fs::create_dir(root.path().join(format!("state/{name}.new"))).expect("created");
    }
    let (failed, error) = take(&mut control).write(&dir);
    assert!(failed.name && failed.config && failed.decisions && error.is_some());
    control.unsaved.keep(failed);
    for name in [CONFIG, DECISIONS, "agent-id"] {
        std::fs::remove_dir(root.path().join(format!("state/{name}.new"))).expect("removed");
    }

    let (failed, error) = take(&mut control).write(&dir);

    assert_eq!(failed, Unsaved::default(), "{error:?}");
    let config = dir.load::<v1::Config>(CONFIG).expect("written");
    assert_eq!(config.message.revision, 7);
    let decisions = dir.load::<v1::Decisions>(DECISIONS).expect("written");
    assert_eq!(decisions.message.fleet, "f1");
    assert_eq!(dir.kept_name(), Some(identity().agent));
    assert_eq!(take(&mut control).unsaved(), Unsaved::default());
}

#[test]
fn a_restarted_agent_computes_its_fleets_groups_without_a_control_plane() {
    let root = tempfile::tempdir().expect("a directory for the test");
    let dir = StateDir::open(root.path()).expect("it is writable");
    let key = ShedKey::of(b"ann");
    let groups = |control: &Control| [1, 2, 3, 4].map(|hour| control.group_secret.group(key, hour));
    let mut before = Control::new(identity(), 1);
    before.enter("f1", before.clock.now());
    assert!(take(&mut before).write(&dir).1.is_none());
    let mut after = Control::new(identity(), 1);
    assert_ne!(groups(&after), groups(&before));

    restore(&mut after, &dir);

    assert_eq!(groups(&after), groups(&before));
}

#[test]
fn an_endpoint_drain_survives_a_restart_until_it_expires_or_is_lifted() {
    let root = tempfile::tempdir().expect("a directory for the test");
    let dir = StateDir::open(root.path()).expect("it is writable");
    let save_and_restart = |mut before: Control| {
        assert!(take(&mut before).write(&dir).1.is_none());
        let mut after = Control::new(identity(), 1);
        restore(&mut after, &dir);
        after
    };
    let drained = |control: &Control| {
        let list = control.drained_endpoints(control.clock.now());
        Vec::from_iter(
            list.unwrap_or_default()
                .endpoints
                .into_iter()
                .map(|drain| drain.endpoint),
        )
    };
    let drain = v1::DrainedEndpoint {
        backend: "pay/us-east".to_owned(),
        endpoint: "http://127.0.0.1:1".to_owned(),
        expires_in: Some(rampmeter_api::convert::duration(Duration::from_hours(1))),
    };
    let mut list = v1::DrainedEndpoints::default();
    list.endpoints.push(drain);
    let mut control = Control::new(identity(), 1);
    control.take_drained_endpoints(list, control.clock.now());

    let mut control = save_and_restart(control);
    assert_eq!(drained(&control), ["http://127.0.0.1:1"]);

    for (minutes_stopped, remaining) in [(50, 1), (61, 0), (100_000, 0)] {
        let mut later = Control::new(identity(), 1);
        let saved = dir.load(ENDPOINT_DRAINS).expect("written");
        later.restore_drained_endpoints(
            saved,
            unix_ms() + minutes_stopped * 60_000,
            later.clock.now(),
        );
        assert_eq!(drained(&later).len(), remaining, "{minutes_stopped} min");
    }

    control.take_drained_endpoints(v1::DrainedEndpoints::default(), control.clock.now());
    assert!(drained(&save_and_restart(control)).is_empty());
}
