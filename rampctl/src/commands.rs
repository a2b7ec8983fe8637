//! Runs the commands. Each command has one function, which calls the control plane and prints the
//! result. All output goes through `Io`, so that tests and `rampctl top` can capture it.

mod apply;
mod config;
pub(crate) mod drill;
mod endpoint;
pub(crate) mod history;
mod identity;
mod primary;
pub(crate) mod read;
mod region;
mod revoke;
mod rollout;
mod route;
mod split;
pub(crate) mod steer;
pub(crate) mod traffic;
mod validate;

use std::{io::Write, pin::Pin, time::SystemTime};

use crate::{
    cli::{
        Added, AddedFlags, Candidate, Cli, Command, Drill, Invocation, Output, PlanAction, Token,
        command_line,
    },
    client::Client,
    failure::Failure,
    follow,
    json::{self, Named},
    login::{self, Login},
    top,
    view::Eye,
};

/// A future that completes when the user interrupts the command.
pub type Interrupt = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The output streams and the interrupt signal of a command.
pub struct Io<'a> {
    /// The stream for the command's result, normally standard output.
    pub out: &'a mut dyn Write,
    /// The stream for warnings and hints, normally standard error, so that they stay out of piped
    /// output.
    pub notes: &'a mut dyn Write,
    /// Whether output written to `out` may use colours.
    pub colour: bool,
    /// A future that completes when the user presses Ctrl-C. Only commands that must clean up
    /// before exiting, such as a drill, wait for this future.
    pub interrupt: Interrupt,
}

impl Io<'_> {
    pub(crate) fn eye(&self) -> Eye {
        // Limit lines to the terminal's width only if colours are on, because colours indicate
        // that the output goes to a terminal. Without colours, lines may have any length.
        let size = rustix::termios::tcgetwinsize(std::io::stdout()).ok();
        let size = size.filter(|size| self.colour && size.ws_col > 0);
        Eye {
            now: SystemTime::now(),
            colour: self.colour,
            width: size.map(|size| size.ws_col.into()),
        }
    }

    /// Prints `text` and flushes it, so that streamed lines appear immediately.
    pub(crate) fn print(&mut self, text: &str) -> Result<(), Failure> {
        self.out.write_all(text.as_bytes())?;
        Ok(self.out.flush()?)
    }

    /// Prints `warning` as one line on the `notes` stream, which is normally standard error.
    pub(crate) fn warn(&mut self, warning: &str) -> Result<(), Failure> {
        Ok(writeln!(
            self.notes,
            "warning: {}",
            breaker_core::text::escape(warning)
        )?)
    }

    /// Prints the notices that came with the control plane's last response.
    fn warn_of_notices(&mut self, client: &Client) -> Result<(), Failure> {
        client
            .notices
            .take()
            .iter()
            .try_for_each(|notice| self.warn(notice))
    }

    /// Prints a protobuf message as an indented JSON document.
    fn json<M: Named>(&mut self, message: &M) -> Result<(), Failure> {
        self.print(&json::text(message, true)?)
    }

    /// Prints a protobuf message as one line of JSON, for commands that stream their output.
    pub(crate) fn json_line<M: Named>(&mut self, message: &M) -> Result<(), Failure> {
        self.print(&json::text(message, false)?)
    }

    /// Prints `message` in the requested format: as JSON, or as the text that `view` renders.
    pub(crate) fn answer<M: Named>(
        &mut self,
        output: Output,
        message: &M,
        view: impl FnOnce(&M, Eye) -> String,
    ) -> Result<(), Failure> {
        match output {
            Output::Json => self.json(message),
            Output::Table => {
                let text = view(message, self.eye());
                self.print(&text)
            }
        }
    }
}

impl Invocation {
    /// Runs the parsed command to completion and writes its output to `io`.
    ///
    /// # Errors
    ///
    /// Returns the reason why the command failed, which [`Failure::exit_code`] maps to the exit
    /// code.
    pub async fn run(self, io: &mut Io<'_>) -> Result<(), Failure> {
        let Self {
            mut cli,
            added,
            flags,
        } = self;
        let added = match added {
            None => return run_with(cli, flags, io).await,
            Some(Added::Route(asked)) if asked.file.is_some() => {
                return route::run(None, cli.output, io, asked).await;
            }
            Some(Added::Envoy(command)) => {
                return crate::envoy::run(&cli.control_plane, io, command);
            }
            Some(added) => added,
        };
        identity::use_local_pki(&mut cli.proof)?;
        let client = &Client::connect(&cli.control_plane, cli.timeout, cli.proof).await?;
        let result = match added {
            Added::Outages { name, limit } => {
                history::list(client, cli.output, io, name, limit).await
            }
            Added::Outage { id } => history::show(client, cli.output, io, id).await,
            Added::Rollout { id, action } => rollout::run(client, cli.output, io, id, action).await,
            Added::Revert { break_glass, by } => {
                apply::revert(client, cli.output, io, break_glass, by).await
            }
            Added::Endpoints { name, rows } => {
                traffic::show_endpoints(client, cli.output, io, name, rows).await
            }
            Added::Routes { service, rows } => {
                traffic::show_routes(client, cli.output, io, service, rows).await
            }
            Added::Regions => region::list(client, cli.output, io).await,
            Added::Survive {
                region,
                service,
                strict,
            } => region::survive(client, cli.output, io, region, service, strict).await,
            Added::Shadow { last } => region::shadow(client, cli.output, io, last).await,
            Added::Primary(asked) => primary::run(client, cli.output, io, asked).await,
            Added::Endpoint(command) => endpoint::run(client, cli.output, io, command).await,
            Added::Route(asked) => route::run(Some(client), cli.output, io, asked).await,
            Added::Split(command) => split::run(client, cli.output, io, command).await,
            Added::Envoy(command) => crate::envoy::run(&cli.control_plane, io, command),
        };
        result.and(io.warn_of_notices(client))
    }
}

/// Runs the command in `cli` to completion. `Cli` lacks the commands that were added after its
/// release, so use `Invocation::run` for those commands.
///
/// # Errors
///
/// Returns the reason why the command failed, which [`Failure::exit_code`] maps to the exit code.
pub async fn run(cli: Cli, io: &mut Io<'_>) -> Result<(), Failure> {
    run_with(cli, AddedFlags::default(), io).await
}

async fn run_with(cli: Cli, flags: AddedFlags, io: &mut Io<'_>) -> Result<(), Failure> {
    if let Command::Completions { shell } = cli.command {
        let mut script = Vec::new();
        clap_complete::generate(shell, &mut command_line(), "rampctl", &mut script);
        return Ok(io.out.write_all(&script)?);
    }
    if let Command::Validate { files } = &cli.command {
        return validate::run(cli.output, io, files, flags.strict);
    }
    if let Command::Authority(step) = &cli.command {
        return identity::replace_authority(io, step);
    }
    if let Command::Token(Token::Create {
        name,
        role,
        ttl,
        pki: Some(pki),
        ..
    }) = &cli.command
    {
        return identity::sign_token(io, pki, name, (*role).into(), &flags.owners, *ttl);
    }
    if let Command::Top { .. } = &cli.command {
        top::check()?;
    }
    let files = match &cli.command {
        Command::Apply(apply) => match apply.file() {
            Some(file) => config::read_files(file)?,
            None => Vec::new(),
        },
        Command::Candidate(Candidate::Set { file, .. }) => config::read_files(file)?,
        _ => Vec::new(),
    };
    let mut proof = cli.proof;
    match cli.command {
        Command::Logout => {
            let said = if Login::forget()? {
                "deleted the saved token\n"
            } else {
                "there is no saved token to delete\n"
            };
            return io.print(said);
        }
        Command::Login if proof.token.is_none() => proof.token = Some(login::ask()?),
        _ => {}
    }
    identity::use_local_pki(&mut proof)?;
    let client = &Client::connect(&cli.control_plane, cli.timeout, proof.clone()).await?;
    let output = cli.output;
    let result = match cli.command {
        // The status already lists the notices among its problems.
        Command::Status => return read::show_status(client, output, io).await,
        Command::Backends { service, states } => {
            read::show_backends(client, output, io, service, &states).await
        }
        Command::Explain { name } => read::show_explanation(client, output, io, name).await,
        Command::Services => read::show_services(client, output, io).await,
        Command::Service { name } => read::show_service(client, output, io, name).await,
        Command::Top { actor } => top::show(client.clone(), io, actor).await,
        Command::Watch { service } => read::watch(client, output, io, service).await,
        Command::Agents { named, pop } => {
            read::show_agents(client, output, io, pop.or(named)).await
        }
        Command::Events {
            named,
            backend,
            service,
            follow,
            since,
            until,
            limit,
        } => {
            let in_range = since.is_some() || until.is_some();
            let (backend, service) = match named {
                Some(named) if named.contains('/') => (Some(named), None),
                Some(named) => (None, Some(named)),
                None => (backend, service),
            };
            let wanted = follow::Wanted {
                backend: backend.unwrap_or_default(),
                service: service.unwrap_or_default(),
                since,
                until,
                limit: limit.unwrap_or(if in_range { 1000 } else { 50 }),
            };
            if follow {
                follow::follow(client, output, io, &wanted).await
            } else if limit.is_none() && output == Output::Table {
                follow::folded(client, io, wanted).await
            } else {
                follow::past(client, output, io, &wanted).await
            }
        }
        Command::Apply(apply) => apply::run(client, output, io, apply, &flags, files).await,
        Command::Config {
            revision,
            history,
            defaults,
        } => {
            if defaults {
                config::show_settings(client, output, io, revision).await
            } else {
                config::show_config(client, output, io, revision, history).await
            }
        }
        Command::Override(over) if over.clear => steer::clear(client, output, io, over).await,
        Command::Override(over) => steer::force(client, output, io, over).await,
        Command::Drain(drain) => region::drain(client, output, io, drain, flags).await,
        Command::Undrain(undrain) => steer::undrain(client, output, io, undrain).await,
        Command::Plan(plan) => match plan.action {
            Some(PlanAction::Approve(approve)) => steer::approve(client, output, io, approve).await,
            None => {
                let service = plan.service.unwrap_or_default();
                steer::show_plan(client, output, io, service).await
            }
        },
        Command::Drill(Drill::Failover(failover)) if flags.all_services => {
            drill::whole_region(client, output, io, failover).await
        }
        Command::Drill(Drill::Failover(failover)) => {
            drill::failover(client, output, io, failover).await
        }
        Command::Drill(Drill::List { service, history }) => {
            drill::list(client, output, io, service, history).await
        }
        Command::Drill(Drill::Show { id }) => drill::show(client, output, io, id).await,
        Command::Drill(Drill::Stop { id, why }) => drill::stop(client, output, io, id, why).await,
        Command::Candidate(Candidate::Set { dry_run, by, .. }) => {
            config::set_candidate(client, output, io, files, dry_run, by).await
        }
        Command::Candidate(Candidate::Show { service }) => {
            config::show_candidate(client, output, io, service).await
        }
        Command::Candidate(Candidate::Drop(why)) => {
            config::drop_candidate(client, output, io, why).await
        }
        Command::Join(join) => identity::join(client, output, io, join).await,
        Command::Token(token) => identity::token(client, output, io, token, flags.owners).await,
        Command::Revoke(revoke) => revoke::run(client, output, io, revoke).await,
        Command::Whoami => identity::whoami(client, output, io).await,
        Command::Login => {
            let login = Login {
                control_plane: cli.control_plane,
                token: proof.token.unwrap_or_default(),
                ca: proof.ca.and_then(|ca| std::path::absolute(ca).ok()),
            };
            identity::login(client, io, login).await
        }
        Command::Completions { .. }
        | Command::Validate { .. }
        | Command::Authority(_)
        | Command::Logout => Ok(()),
    };
    result.and(io.warn_of_notices(client))
}
