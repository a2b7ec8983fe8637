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
        Candidate, Cli, Command, Drill, Endpoint, Output, PlanAction, Split, Token, command_line,
    },
    client::Client,
    failure::Failure,
    follow,
    json::{self, Named},
    login::{self, Login},
    top,
    view::Eye,
};

/// The maximum number of pages to fetch, which allows a million items. The limit prevents an
/// endless loop if a server never ends its list.
pub(crate) const MAX_PAGES: usize = 1000;

/// The number of items requested in each page of a list call.
pub(crate) const PAGE_SIZE: u32 = 1000;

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
            fleet_rules::text::escape(warning)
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

/// Runs the command in `cli` to completion, and writes its output to `io`.
///
/// # Errors
///
/// Returns the reason why the command failed, which [`Failure::exit_code`] maps to the exit code.
pub async fn run(cli: Cli, io: &mut Io<'_>) -> Result<(), Failure> {
    match cli.command {
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut command_line(), "rampctl", &mut script);
            return Ok(io.out.write_all(&script)?);
        }
        Command::Validate { files, strict } => {
            return validate::run(cli.output, io, &files, strict);
        }
        Command::Authority(step) => return identity::replace_authority(io, &step),
        Command::Token(Token::Create {
            name,
            role,
            ttl,
            pki: Some(pki),
            owners,
            ..
        }) => {
            return identity::sign_token(io, &pki, &name, role.into(), &owners, ttl);
        }
        Command::Route(asked) if asked.file.is_some() => {
            return route::run(None, cli.output, io, asked).await;
        }
        Command::Envoy(command) => return crate::envoy::run(&cli.control_plane, io, command),
        Command::Top { .. } => top::check()?,
        _ => {}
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
    let changes = is_change(&cli.command);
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
        Command::Apply(apply) => apply::run(client, output, io, apply, files).await,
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
        Command::Drain(drain) => region::drain(client, output, io, drain).await,
        Command::Undrain(undrain) => steer::undrain(client, output, io, undrain).await,
        Command::Plan(plan) => match plan.action {
            Some(PlanAction::Approve(approve)) => steer::approve(client, output, io, approve).await,
            None => {
                let service = plan.service.unwrap_or_default();
                steer::show_plan(client, output, io, service).await
            }
        },
        Command::Drill(Drill::Failover(failover)) if failover.all_services => {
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
        Command::Token(token) => identity::token(client, output, io, token).await,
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
        Command::Outages { name, limit } => history::list(client, output, io, name, limit).await,
        Command::Outage { id } => history::show(client, output, io, id).await,
        Command::Rollout { id, action } => rollout::run(client, output, io, id, action).await,
        Command::Revert { break_glass, by } => {
            apply::revert(client, output, io, break_glass, by).await
        }
        Command::Endpoints { name, rows } => {
            traffic::show_endpoints(client, output, io, name, rows).await
        }
        Command::Routes { service, rows } => {
            traffic::show_routes(client, output, io, service, rows).await
        }
        Command::Regions => region::list(client, output, io).await,
        Command::Survive {
            region,
            service,
            strict,
        } => region::survive(client, output, io, region, service, strict).await,
        Command::Shadow { last } => region::shadow(client, output, io, last).await,
        Command::Primary(asked) => primary::run(client, output, io, asked).await,
        Command::Endpoint(command) => endpoint::run(client, output, io, command).await,
        Command::Route(asked) => route::run(Some(client), output, io, asked).await,
        Command::Split(command) => split::run(client, output, io, command).await,
        Command::Completions { .. }
        | Command::Envoy(_)
        | Command::Validate { .. }
        | Command::Authority(_)
        | Command::Logout => Ok(()),
    };
    let result = result.map_err(|failure| {
        if changes {
            failure.of_change()
        } else {
            failure
        }
    });
    result.and(io.warn_of_notices(client))
}

/// Returns whether `command` steers the fleet. `apply` and `revoke` explain their own timeouts.
fn is_change(command: &Command) -> bool {
    match command {
        Command::Plan(plan) => plan.action.is_some(),
        Command::Rollout { action, .. } => action.is_some(),
        Command::Split(split) => !matches!(split, Split::List),
        Command::Primary(primary) => primary.region.is_some() || primary.home,
        Command::Endpoint(endpoint) => !matches!(endpoint, Endpoint::List),
        Command::Override(_)
        | Command::Drain(_)
        | Command::Undrain(_)
        | Command::Drill(Drill::Failover(_) | Drill::Stop { .. })
        | Command::Candidate(Candidate::Set { .. } | Candidate::Drop(_)) => true,
        _ => false,
    }
}
