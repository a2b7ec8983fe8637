//! Checks that the rampctl commands in `docs/` are valid, and that manual pages are generated for
//! the commands.

use clap::error::ErrorKind;

/// Returns the code spans in a Markdown page that start with `rampctl`, split into words as a shell
/// would.
fn commands(page: &str) -> Vec<Vec<String>> {
    let spans = page.split('`').skip(1).step_by(2);
    let spans = spans.filter(|code| code.starts_with("rampctl "));
    let split = |code: &str| {
        let mut quoted = false;
        let mut words = vec![String::new()];
        for char in code.chars() {
            match char {
                '"' => quoted = !quoted,
                ' ' | '\n' if !quoted => words.push(String::new()),
                other => words.last_mut().expect("one").push(other),
            }
        }
        words.retain(|word| !word.is_empty());
        words
    };
    spans.map(split).collect()
}

#[test]
fn every_command_in_the_docs_is_one_that_rampctl_takes() {
    let mut seen = 0;
    for page in [
        include_str!("../../../../docs/concepts/circuit-breaking.md"),
        include_str!("../../../../docs/concepts/endpoints.md"),
        include_str!("../../../../docs/guides/envoy.md"),
        include_str!("../../../../docs/guides/haproxy.md"),
        include_str!("../../../../docs/guides/fleet-file.md"),
        include_str!("../../../../docs/guides/gateway.md"),
        include_str!("../../../../docs/guides/routes.md"),
        include_str!("../../../../docs/guides/splits.md"),
        include_str!("../../../../docs/guides/on-call.md"),
        include_str!("../../../../docs/reference/keys.md"),
        include_str!("../../../../docs/guides/operations.md"),
        include_str!("../../../../docs/concepts/failover.md"),
    ] {
        for command in commands(page) {
            // Replace the documentation's placeholders with example values.
            let typed = command.iter().map(|word| match word.as_str() {
                "NAME" => "payments/us-east",
                "N" => "6",
                other => other,
            });
            let Err(error) = rampctl::command_line().try_get_matches_from(typed) else {
                seen += 1;
                continue;
            };
            // The documentation may mention a command by name, without its required arguments.
            let named = command
                .iter()
                .skip(1)
                .all(|word| !word.contains(['"', '/', '.']));
            let incomplete = matches!(
                error.kind(),
                ErrorKind::MissingRequiredArgument | ErrorKind::MissingSubcommand
            );
            assert!(named && incomplete, "{}: {error}", command.join(" "));
        }
    }
    assert!(seen >= 15, "only {seen} whole commands found");
}

#[test]
fn every_command_has_a_manual_page() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut program = std::process::Command::new(env!("CARGO_BIN_EXE_rampctl"));
    let written = program.arg("--manual").arg(folder.path()).status();
    assert!(written.expect("it starts").success());
    let page = |name: &str| std::fs::read_to_string(folder.path().join(name)).expect(name);
    assert!(page("rampctl.1").contains("rampctl\\-top(1)"));
    let approve = page("rampctl-plan-approve.1");
    assert!(
        approve.contains("Approve the pending failover plan"),
        "{approve}"
    );
    assert!(approve.contains("RAMPMETER_CTL_REASON"), "{approve}");
}
