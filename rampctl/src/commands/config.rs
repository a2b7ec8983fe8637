//! Fleet files: the one in force, and the one beside it.

use std::{
    collections::BTreeSet,
    io::{self, IsTerminal, Read},
    path::{Path, PathBuf},
};

use breaker_core::text::{escape, escape_json, escape_lines};
use fleet_config::{ConfigErrors, FleetConfig, FleetFile, HostConfig};
use identity::{
    expiry::Expiry,
    jwt::{KeySource, Keys},
};
use rampmeter_api::v1::{
    ApplyConfigRequest, ApplyConfigResponse, DropCandidateRequest, GetCandidateRequest,
    GetConfigRequest, GetConfigResponse,
};

use super::Io;
use crate::{
    cli::{Apply, By, Output, Why},
    client::Client,
    failure::Failure,
    view::{candidate, history},
    words,
};

/// Reads a fleet file, or standard input.
pub(super) fn read_file(path: &Path) -> Result<String, Failure> {
    let failure = |reason: String| Failure::File {
        path: path.display().to_string(),
        reason,
    };
    // One byte more than allowed shows that the file is too large.
    let limit = fleet_config::MAX_FILE_BYTES as u64 + 1;
    let mut bytes = Vec::new();
    let read = match path.as_os_str() == "-" {
        true => io::stdin().take(limit).read_to_end(&mut bytes),
        false => {
            std::fs::File::open(path).and_then(|file| file.take(limit).read_to_end(&mut bytes))
        }
    };
    match read {
        Err(error) => Err(failure(error.to_string())),
        Ok(_) if bytes.len() > fleet_config::MAX_FILE_BYTES => Err(failure(
            "it is larger than the 4 MiB a fleet file may have".to_owned(),
        )),
        Ok(_) => fleet_config::decode(bytes).map_err(failure),
    }
}

/// Checks each file with the reader for its kind.
pub(super) fn validate(io: &mut Io<'_>, files: &[PathBuf]) -> Result<(), Failure> {
    let mut wrong = Vec::new();
    for path in files {
        let name = escape(&path.to_string_lossy()).into_owned();
        match check(&read_file(path)?, &name) {
            Err(errors) => wrong.push(errors.to_string()),
            Ok((kind, warnings)) => {
                io.print(&format!("{name}: a valid {kind} file\n"))?;
                for warning in warnings {
                    io.warn(&warning)?;
                }
            }
        }
    }
    match wrong.is_empty() {
        true => Ok(()),
        false => Err(Failure::Refused(format!(
            "the file is wrong\n{}",
            wrong.join("\n")
        ))),
    }
}

/// The file's kind, and its warnings.
fn check(text: &str, name: &str) -> Result<(&'static str, Vec<String>), ConfigErrors> {
    let of_fleet = match FleetFile::parse(text, name) {
        Ok(file) => {
            return Ok((
                "fleet",
                [unreadable_files(&file), file.config.warnings].concat(),
            ));
        }
        Err(errors) => errors,
    };
    match HostConfig::parse(text, name) {
        Ok(config) => Ok((
            "host",
            [invalid_certificates(&config), config.warnings].concat(),
        )),
        // A key that only fleet files have makes it a fleet file.
        Err(of_host) => match of_host.errors().iter().any(|e| is_of_fleet(&e.key)) {
            true => Err(of_fleet),
            false => Err(of_host),
        },
    }
}

/// Files that agents need and this machine cannot read.
fn unreadable_files(file: &FleetFile) -> Vec<String> {
    let values = file.options.value_files().into_iter();
    let values = values.filter_map(|path| fleet_config::read_value(path).err());
    let checks = file.options.filters().flat_map(|filters| &filters.access);
    let keys =
        BTreeSet::from_iter(checks.filter_map(|access| access.jwt.as_ref()?.jwks_file.clone()));
    let keys = keys
        .into_iter()
        .filter_map(|path| Keys::new(KeySource::File(path)).problem());
    let warning = |why| {
        format!("on this machine, {why}; an agent that lacks it answers 503 where it is needed")
    };
    values.chain(keys).map(warning).collect()
}

/// Listeners' certificates that are not valid now, as far as their files are on this machine.
fn invalid_certificates(config: &HostConfig) -> Vec<String> {
    let listeners = config.listeners.iter().flat_map(|listener| &listener.tls);
    let files = listeners
        .flat_map(|tls| &tls.certificates)
        .map(|pair| &pair.cert_file);
    files
        .filter_map(|file| {
            Expiry::of_chain(file, &std::fs::read(file).ok()?)?
                .check()
                .err()
        })
        .collect()
}

fn is_of_fleet(key: &str) -> bool {
    ["pops", "defaults", "services"].contains(&key)
}

pub(super) async fn apply_config(
    client: &Client,
    output: Output,
    io: &mut Io<'_>,
    apply: &Apply,
    yaml: String,
) -> Result<(), Failure> {
    let (yaml, source) = match (apply.revision, apply.file()) {
        (Some(revision), _) => {
            let found = read_config(client, revision).await?;
            (found.yaml, format!("revision {revision}"))
        }
        (None, file) => {
            let file = file.unwrap_or(Path::new("-"));
            (yaml, file.display().to_string())
        }
    };
    let request = ApplyConfigRequest {
        yaml,
        validate_only: apply.dry_run,
        expected_revision: apply.expected_revision,
        break_glass: apply.break_glass,
        ..signed(client, &apply.by)
    };
    hand_in(client, output, io, &source, request).await
}

fn signed(client: &Client, by: &By) -> ApplyConfigRequest {
    ApplyConfigRequest {
        reason: by.reason.clone().unwrap_or_default(),
        actor: client.actor(by.actor.clone()),
        ..ApplyConfigRequest::default()
    }
}

/// An earlier revision, or the one in force (0).
async fn read_config(client: &Client, revision: u64) -> Result<GetConfigResponse, Failure> {
    let request = client.request(GetConfigRequest { revision });
    let found = client.answer(client.operator().get_config(request).await)?;
    // Older control planes answer with the revision in force.
    if revision != 0 && found.revision != revision {
        let message = "this control plane keeps no earlier revisions: it is older than rampctl";
        return Err(Failure::Refused(message.to_owned()));
    }
    Ok(found)
}

pub(super) async fn set_candidate(
    client: &Client,
    output: Output,
    io: &mut Io<'_>,
    file: &Path,
    yaml: String,
    dry_run: bool,
    by: By,
) -> Result<(), Failure> {
    let request = ApplyConfigRequest {
        yaml,
        validate_only: dry_run,
        candidate: true,
        ..signed(client, &by)
    };
    let source = file.display().to_string();
    hand_in(client, output, io, &source, request).await
}

async fn hand_in(
    client: &Client,
    output: Output,
    io: &mut Io<'_>,
    source: &str,
    request: ApplyConfigRequest,
) -> Result<(), Failure> {
    let sent = client.request(request.clone());
    let answer = match client.operator().apply_config(sent).await {
        // The control plane is the judge: it may know more keys than this
        // rampctl. But where both refuse, errors that name the file read better.
        Err(status) if status.code() == tonic::Code::InvalidArgument => {
            let errors = FleetConfig::parse(&request.yaml, source).err();
            let refused =
                errors.map(|errors| Failure::Refused(format!("the file is wrong\n{errors}")));
            return Err(refused.unwrap_or_else(|| client.failure(&status)));
        }
        result => client.answer(result)?,
    };
    let view = if request.candidate { beside } else { applied };
    io.answer(output, &answer, |answer, _| view(answer))?;
    let read = FleetConfig::parse_lenient(&request.yaml, source);
    let of_file = read.map(|(_, warnings)| warnings).unwrap_or_default();
    for warning in of_file.iter().chain(&answer.warnings) {
        io.warn(warning)?;
    }
    Ok(())
}

fn applied(answer: &ApplyConfigResponse) -> String {
    let revision = answer.revision;
    let end = match (answer.applied, answer.changes.is_empty()) {
        (true, _) => format!("applied: revision {revision} is in force\n"),
        (false, true) => format!("nothing changes: revision {revision} stays in force\n"),
        (false, false) => format!("not applied (dry run): revision {revision} stays in force\n"),
    };
    changes(answer) + &end
}

fn beside(answer: &ApplyConfigResponse) -> String {
    let revision = answer.revision;
    let end = match answer.applied {
        true => format!(
            "it runs beside revision {revision} and acts on nothing: `rampctl candidate show` tells \
             what it would have done\n"
        ),
        false => format!("not set (dry run): only revision {revision} runs\n"),
    };
    changes(answer) + &end
}

fn changes(answer: &ApplyConfigResponse) -> String {
    let lines = answer
        .changes
        .iter()
        .map(|line| format!("{}\n", escape(line)));
    lines.collect()
}

pub(super) async fn show_candidate(
    client: &Client,
    output: Output,
    io: &mut Io<'_>,
    service: Option<String>,
) -> Result<(), Failure> {
    let request = client.request(GetCandidateRequest {
        service: service.unwrap_or_default(),
    });
    let answer = client.answer(client.fleet().get_candidate(request).await)?;
    io.answer(output, &answer, candidate::render)
}

pub(super) async fn drop_candidate(
    client: &Client,
    output: Output,
    io: &mut Io<'_>,
    why: Why,
) -> Result<(), Failure> {
    let request = client.request(DropCandidateRequest {
        reason: why.reason,
        actor: client.actor(why.actor),
    });
    let answer = client.answer(client.operator().drop_candidate(request).await)?;
    io.answer(output, &answer, |_, _| {
        "the candidate runs no longer\n".to_owned()
    })
}

/// Every setting, a line each or as one JSON object.
pub(super) async fn show_settings(
    client: &Client,
    output: Output,
    io: &mut Io<'_>,
    revision: Option<u64>,
) -> Result<(), Failure> {
    let found = read_config(client, revision.unwrap_or_default()).await?;
    let source = format!("revision {}", found.revision);
    let read = FleetFile::parse_lenient(&found.yaml, &source);
    let file = read.map_err(|errors| Failure::Refused(errors.to_string()))?;
    let settings = fleet_config::settings_with_options(file).into_iter();
    match output {
        Output::Table => {
            let lines = settings.map(|(key, value)| match value.as_str() {
                "" => format!("{key}\n"),
                value => format!("{key}: {}\n", escape(value)),
            });
            io.print(&lines.collect::<String>())
        }
        Output::Json => {
            let all: serde_json::Map<_, _> = settings.map(|(k, v)| (k, v.into())).collect();
            io.print(&escape_json(&format!(
                "{:#}\n",
                serde_json::Value::from(all)
            )))
        }
    }
}

pub(super) async fn show_config(
    client: &Client,
    output: Output,
    io: &mut Io<'_>,
    revision: Option<u64>,
    history: bool,
) -> Result<(), Failure> {
    let answer = read_config(client, revision.unwrap_or_default()).await?;
    if history {
        return io.answer(output, &answer, history::render);
    }
    io.answer(output, &answer, |answer, _| {
        match io::stdout().is_terminal() {
            true => escape_lines(&answer.yaml.replace("\r\n", "\n")).into_owned(),
            false => answer.yaml.clone(),
        }
    })?;
    if output == Output::Table {
        let applied = words::clock(answer.apply_time);
        let (revision, source) = (answer.revision, escape(&answer.source));
        writeln!(
            io.notes,
            "revision {revision}, applied {applied} UTC from {source}"
        )?;
    }
    Ok(())
}
