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
