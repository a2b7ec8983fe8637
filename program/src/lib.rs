//! What the programs share as processes of a host: how they read their command line and
//! environment, how many files they may open, whether their log has colours, how systemd learns that
//! they serve, what they use of the host, where their metrics go.

pub mod collector;
pub mod log;
pub mod metrics;
pub mod usage;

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

/// With the commit, where the build knew it.
const VERSION: &str = env!("RAMPMETER_VERSION");

/// Reads the command line and the environment. `--version` also names the commit, and
/// `--manual DIR` alone writes the program's manual pages, for packages.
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
        // The usage below a mistake has what is given as if it were required. People did not
        // type what comes from the environment.
        Err(error) if error.get(ContextKind::Usage).is_some() => {
            hide_given(command).try_get_matches_from(arguments)
        }
        read => read,
    }
}

/// Ignores environment variables whose arguments exclude one that was typed.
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
    let command = command.mut_args(|arg| match excluded.contains(arg.get_id()) {
        true => arg.env(None::<&str>),
        false => arg,
    });
    match given.subcommand() {
        Some((name, given)) => command.mut_subcommand(name, |command| prefer_typed(command, given)),
        None => command,
    }
}

/// Hides arguments that an environment variable gives.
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

/// One for the command, and one for each of its subcommands.
fn write_pages(command: &Command, folder: &Path) -> io::Result<()> {
    let source = concat!("Rampmeter ", env!("CARGO_PKG_VERSION"));
    Man::new(command.clone())
        .source(source)
        .generate_to(folder)?;
    let shown = |command: &&Command| !command.is_hide_set();
    let mut subcommands = command.get_subcommands().filter(shown);
    subcommands.try_for_each(|command| write_pages(command, folder))
}

/// The command line with its environment variables as people write them: `1`, `yes` and
/// `on` set a flag, and an empty variable counts as none, as Compose and Helm leave it.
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

/// Raises the limit of open files as far as that needs no permission, and returns it:
/// services start with 1024, and may have many more. `None`: there is no limit.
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

/// Tells systemd that this program serves, if its unit waits for that with `Type=notify`.
pub fn report_ready() {
    let Some(socket) = env::var_os("NOTIFY_SOCKET") else {
        return;
    };
    // A name that begins with @ is in the kernel's own namespace.
    let to = match socket.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name),
        None => SocketAddr::from_pathname(&socket),
    };
    let sent = to.and_then(|to| UnixDatagram::unbound()?.send_to_addr(b"READY=1", &to));
    if let Err(error) = sent {
        tracing::warn!(%error, ?socket, "systemd cannot be told that this program serves");
    }
}

/// Whether what is written there is for a terminal that shows colours.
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
        assert!(commit.is_empty() || commit.starts_with(" ("), "{VERSION}");
    }

    #[test]
    fn the_usage_below_a_mistake_has_nothing_from_the_environment() {
        // A variable that every test has.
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
        // Variables that every test has.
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
