//! Sets up a Rampmeter program: parses its command line and environment, formats its log, raises the open-file limit and
//! notifies systemd.
//!
//! This crate is internal to Rampmeter and is not an API. Other projects should depend on
//! `rampmeter-tower` or `rampmeter-api`.

pub mod log;

use std::{
    env,
    ffi::OsString,
    io::{self, IsTerminal},
    os::{
        linux::net::SocketAddrExt,
        unix::{
            ffi::OsStrExt,
            net::{SocketAddr, UnixDatagram},
        },
    },
    path::Path,
    process,
};

use clap::{
    Arg, ArgAction, ArgMatches, Command,
    builder::BoolishValueParser,
    error::{ContextKind, ErrorKind},
    parser::ValueSource,
};
use clap_mangen::Man;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The commit that this program was built from, or empty if the build did not record it.
pub const COMMIT: &str = env!("RAMPMETER_BUILT_FROM");

/// The version, including the commit if the build recorded one.
const VERSION: &str = env!("RAMPMETER_VERSION");

/// Parses the command line and the environment. `--version` also shows the commit. If the only
/// arguments are `--manual DIR`, writes the program's man pages for packaging and exits.
pub fn arguments(command: Command) -> ArgMatches {
    if let [_, flag, folder] = &*env::args_os().collect::<Vec<_>>()
        && flag == "--manual"
    {
        write_manual(command, folder.as_ref());
    }
    let read = read(command.long_version(VERSION), env::args_os().collect());
    read.unwrap_or_else(|error| error.exit())
}

fn read(command: Command, arguments: Vec<OsString>) -> Result<ArgMatches, clap::Error> {
    let mut command = with_environment(command);
    let mut read = command.clone().try_get_matches_from(&arguments);
    if matches!(&read, Err(error) if error.kind() == ErrorKind::ArgumentConflict) {
        let lenient = command.clone().ignore_errors(true);
        if let Ok(given) = lenient.try_get_matches_from(&arguments) {
            command = prefer_typed(command, &given);
            read = command.clone().try_get_matches_from(&arguments);
        }
    }
    match read {
        // Parse again with the arguments from environment variables hidden, to get a clearer error.
        // The usage line in clap's error lists every supplied argument as if it were required,
        // including arguments that the user never typed.
        Err(error) if error.get(ContextKind::Usage).is_some() => {
            hide_given(command).try_get_matches_from(arguments)
        }
        read => read,
    }
}

/// Gives the command line precedence over the environment, by ignoring the environment variable of
/// any argument that conflicts with an argument the user typed.
fn prefer_typed(command: Command, given: &ArgMatches) -> Command {
    let is_typed =
        |arg: &&Arg| given.value_source(arg.get_id().as_str()) == Some(ValueSource::CommandLine);
    let (typed, others): (Vec<_>, Vec<_>) = command.get_arguments().partition(is_typed);
    let excludes = |one: &Arg, other: &Arg| {
        let mut excluded = command.get_arg_conflicts_with(one).into_iter();
        excluded.any(|arg| arg == other)
    };
    let is_excluded = |other: &&Arg| {
        let mut typed = typed.iter();
        typed.any(|typed| excludes(typed, other) || excludes(other, typed))
    };
    let excluded = others.into_iter().filter(is_excluded);
    let excluded: Vec<_> = excluded.map(|arg| arg.get_id().clone()).collect();
    let command = command.mut_args(|arg| {
        if excluded.contains(arg.get_id()) {
            arg.env(None::<&str>)
        } else {
            arg
        }
    });
    match given.subcommand() {
        Some((name, given)) => command.mut_subcommand(name, |command| prefer_typed(command, given)),
        None => command,
    }
}

/// Hides the arguments whose environment variable is set, so that the usage line of an error does
/// not list arguments that the user never typed.
fn hide_given(command: Command) -> Command {
    let hide = |arg: Arg| {
        let is_given = arg
            .get_env()
            .is_some_and(|name| env::var_os(name).is_some());
        let is_hidden = arg.is_hide_set() || is_given;
        arg.hide(is_hidden)
    };
    command.mut_args(hide).mut_subcommands(hide_given)
}

fn write_manual(command: Command, folder: &Path) -> ! {
    let name = command.get_name().to_owned();
    let mut command = command.disable_help_subcommand(true);
    command.build();
    process::exit(match write_pages(&command, folder) {
        Ok(()) => 0,
        Err(error) => {
            eprintln!("{name}: --manual {}: {error}", folder.display());
            1
        }
    })
}

/// Writes one man page for the command, and one for each visible subcommand.
fn write_pages(command: &Command, folder: &Path) -> io::Result<()> {
    let source = concat!("Rampmeter ", env!("CARGO_PKG_VERSION"));
    Man::new(command.clone())
        .source(source)
        .generate_to(folder)?;
    let shown = |command: &&Command| !command.is_hide_set();
    let mut subcommands = command.get_subcommands().filter(shown);
    subcommands.try_for_each(|command| write_pages(command, folder))
}

/// Makes a command read its environment variables leniently. The values `1`, `yes` and `on` set a
/// flag. An empty variable counts as unset, because Docker Compose and Helm often leave variables
/// empty.
pub fn with_environment(command: Command) -> Command {
    let all = |command: Command| command.mut_args(read_variable);
    let subcommands = |command: Command| command.mut_subcommands(with_environment);
    subcommands(all(command))
}

fn read_variable(arg: Arg) -> Arg {
    let Some(name) = arg.get_env() else {
        return arg;
    };
    if env::var_os(name).is_some_and(|value| value.is_empty()) {
        return arg.env(None::<&str>);
    }
    match arg.get_action() {
        ArgAction::SetTrue => arg.value_parser(BoolishValueParser::new()),
        _ => arg,
    }
}

/// Raises the soft limit on open files to the hard limit, and returns the new limit, or `None` if
/// it is unlimited. Services typically start with a soft limit of 1024, but are allowed many more.
pub fn raise_open_files() -> Option<u64> {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let all = Rlimit {
        current: maximum,
        maximum,
    };
    match setrlimit(Resource::Nofile, all) {
        Ok(()) => maximum,
        Err(_) => current,
    }
}

/// Notifies systemd that this program is ready, if its unit has `Type=notify`.
pub fn report_ready() {
    let Some(socket) = env::var_os("NOTIFY_SOCKET") else {
        return;
    };
    // A name that begins with @ refers to a socket in Linux's abstract namespace.
    let to = match socket.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name),
        None => SocketAddr::from_pathname(&socket),
    };
    let sent = to.and_then(|to| UnixDatagram::unbound()?.send_to_addr(b"READY=1", &to));
    if let Err(error) = sent {
        tracing::warn!(%error, ?socket, "cannot notify systemd that this program is ready");
    }
}

/// Returns whether the output goes to a terminal and may use colours.
pub fn has_colours(to: &impl IsTerminal) -> bool {
    let set = |name: &str| env::var_os(name).filter(|value| !value.is_empty());
    to.is_terminal() && set("NO_COLOR").is_none() && set("TERM").is_none_or(|term| term != "dumb")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_begins_with_the_released_one() {
        let commit = VERSION.strip_prefix(env!("CARGO_PKG_VERSION"));
        let commit = commit.expect("the released one");
        assert_eq!(commit.trim_matches([' ', '(', ')']), COMMIT);
    }

    #[test]
    fn the_usage_below_a_mistake_has_nothing_from_the_environment() {
        // Use a variable that cargo sets for every test.
        let plane = Arg::new("plane").long("plane").env("CARGO_MANIFEST_DIR");
        let reason = Arg::new("reason").long("reason").required(true);
        let command = Command::new("ctl")
            .arg(plane.global(true))
            .subcommand(Command::new("drain").arg(reason));
        let usage = |arguments: &[&str]| {
            let arguments = arguments.iter().map(OsString::from).collect();
            let text = read(command.clone(), arguments).expect_err("wrong or help");
            text.to_string()
        };
        let mistake = usage(&["ctl", "drain"]);
        assert!(
            mistake.contains("Usage: ctl drain --reason <reason>\n"),
            "{mistake}"
        );
        for help in [&["ctl", "drain", "--help"][..], &["ctl", "--help"]] {
            assert!(usage(help).contains("--plane"), "{help:?}");
        }
    }

    #[test]
    fn what_is_typed_wins_over_the_environment_and_excludes_only_what_is_typed() {
        // Use variables that cargo sets for every test.
        let pop = Arg::new("pop").long("pop").env("CARGO_MANIFEST_DIR");
        let file = Arg::new("file").long("file").env("CARGO_PKG_NAME");
        let named = Arg::new("named").conflicts_with("pop");
        let agents = Command::new("agents").args([named, pop, file.conflicts_with("pop")]);
        let command = Command::new("ctl").subcommand(agents);
        let given = |typed: &[&str]| {
            let arguments = ["ctl", "agents"].iter().chain(typed);
            let read = read(command.clone(), arguments.map(OsString::from).collect())?;
            let (_, agents) = read.subcommand().expect("it was typed");
            let value = |name: &str| agents.get_one::<String>(name).cloned();
            Ok::<_, clap::Error>([value("named"), value("pop"), value("file")])
        };
        let text = |text: &str| Some(text.to_owned());
        let package = text(env!("CARGO_PKG_NAME"));
        assert_eq!(given(&["a"]).expect("right"), [text("a"), None, package]);
        let by_flag = given(&["--pop", "b"]).expect("right");
        assert_eq!(by_flag, [None, text("b"), None]);
        for wrong in [&["a", "--pop", "b"][..], &[]] {
            let error = given(wrong).expect_err("both are typed, or neither");
            assert_eq!(error.kind(), ErrorKind::ArgumentConflict, "{wrong:?}");
        }
    }

    #[test]
    fn open_files_are_raised_to_what_is_allowed() {
        let limit = raise_open_files();
        assert_eq!(getrlimit(Resource::Nofile).current, limit);
    }
}
